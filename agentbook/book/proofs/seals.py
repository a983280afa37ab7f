"""Seal a run, prove its calls, and compare its journal with its seal (docs/concepts/proofs.md).

A seal is one signed Merkle tree for a run and its sub-agents. Its first leaves are the digests of the records, which
only the audit uses. The others are statements, of which a proof discloses one. Every leaf is salted, so the sibling
hashes in a proof cannot be used to guess other calls.

The seal is stored among the run's large values, so it is backed up and purged with the run.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import logging
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from difflib import SequenceMatcher
from functools import cached_property
from hashlib import sha256
from itertools import chain
from typing import NamedTuple, cast
from weakref import WeakValueDictionary

from pydantic import BaseModel, ConfigDict, JsonValue

from agentbook import views
from agentbook.base import codec
from agentbook.base.errors import ConfigError, InvalidProof, JournalError, RunEnded, UsageError
from agentbook.base.ids import AGENT_STEP, SEAL_OBJECT, root_of
from agentbook.book.proofs import statements
from agentbook.book.proofs.keys import VARIABLE, Keyring, PrivateKey, PublicKey, open_note, public_keys, signing_key
from agentbook.book.proofs.tlog import Checkpoint, InclusionProof, audit_path, leaf_hash, root_hash
from agentbook.book.proofs.verification import SEALED, Proof, verify
from agentbook.durable.journal.block_steps import answers_in
from agentbook.durable.journal.check import CheckReport, Violation
from agentbook.durable.journal.payloads import filled, store_value
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import TERMINAL, Claim, Commit, Record, Resolution, SagaCompensated
from agentbook.durable.journal.unknown_outcomes import unsettled_starts
from agentbook.durable.runs import storage
from agentbook.durable.runs.children import children_in
from agentbook.durable.runs.consumer import SERVER_ERRORS
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.timers import now_of
from agentbook.history.calls import Call
from agentbook.history.run_history import History, recorded_calls
from agentbook.history.story import call_tree
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import read_book_id

log = logging.getLogger(__name__)

RULE = "the run matches its seal"

_SNAPSHOT = ""
"""The placeholder run id of the seal entries that come from the snapshot: the run's input and its outcome."""

_SETTLE_SECONDS = 2.0
"""Seconds to wait for the engine to store a run's outcome and seal, which both follow the last journal record."""

_locks = WeakValueDictionary[tuple[Connection, str], asyncio.Lock]()

Journals = dict[str, list[Record]]


class SealEntry(NamedTuple):
    """The digest and position of one record in a seal. In the entry for a run's outcome, `kind` is the run's status."""

    run: str
    seq: int
    kind: str
    digest: str


class Seal(BaseModel):
    """A stored seal.

    Attributes:
        note: the signed checkpoint.
        key: the public key that the seal claims to be signed by.
        secret: the key of the salts. With it, a process can make proofs without having the signing key.
        statements: the leaf hashes of the statements.
    """

    model_config = ConfigDict(extra="forbid", ser_json_bytes="hex", val_json_bytes="hex", defer_build=codec.DEFER_BUILD)

    note: str
    key: str
    secret: bytes
    entries: list[SealEntry]
    statements: list[bytes]

    @cached_property
    def hashes(self) -> list[bytes]:
        leaves = (json.dumps({"entry": entry}).encode() for entry in self.entries)
        return [*(leaf_hash(self.salted(leaf)) for leaf in leaves), *self.statements]

    @property
    def end(self) -> str | None:
        """The run's final status, or None if the run had not ended when it was sealed."""
        return next((entry.kind for entry in self.entries[:2] if entry.kind in TERMINAL), None)

    def salted(self, text: bytes) -> bytes:
        """Return the Merkle leaf for a JSON object, by inserting a salt as the object's first member."""
        salt = hmac.digest(self.secret, text, "sha256")[:16]
        return b'{"salt":"%b",%b' % (salt.hex().encode(), text[1:])

    def proof_of(self, statement: bytes) -> bytes | None:
        """Return the proof file of a statement, or None if the seal does not contain it."""
        leaf = self.salted(statement)
        hashed = leaf_hash(leaf)
        if hashed not in self.statements:
            return None
        position = self.hashes.index(hashed)
        return InclusionProof(leaf, position, audit_path(self.hashes, position), self.note).encode()


@dataclass
class _RunTree:
    """A root run and its sub-agents, as they are stored now."""

    snapshot: RunSnapshot
    journals: Journals

    @cached_property
    def entries(self) -> list[SealEntry]:
        run = self.snapshot
        entries = [SealEntry(_SNAPSHOT, 0, "input", codec.digest([run.run, run.type, run.created, run.input]))]
        if run.ended and run.final is not None:
            end = [run.final.model_dump(mode="json", exclude_none=True), run.step.accepted_seq, run.step.output]
            entries.append(SealEntry(_SNAPSHOT, 0, run.status, codec.digest(cast("JsonValue", end))))
        for name, records in self.journals.items():
            entries += [SealEntry(name, record.seq, record.kind, _digest(record)) for record in records]
        return entries


def _digest(record: Record) -> str:
    # Sort the fields, so that the digest does not depend on their order in this version's classes.
    fields = sorted(json.loads(record.encode()).items())
    return sha256(json.dumps(fields).encode()).hexdigest()


class _Statements:
    """The provable statements about a run and its sub-agents.

    Attributes:
        texts: by call, or by the name of a block's answer. The key None holds the run's outcome.
    """

    def __init__(self, run: RunSnapshot, journals: Journals, output: JsonValue) -> None:
        self._histories = {name: History(records) for name, records in journals.items()}
        records = chain.from_iterable(journals.values())
        undos = (record for record in records if isinstance(record, SagaCompensated))
        compensated = {undo.of for undo in undos if not (undo.error or undo.skipped)}
        calls = recorded_calls(self._histories[run.run], self._histories.get)
        self.texts: dict[Call | str | None, bytes] = {}
        for call in calls:
            self.texts[call] = statements.of_call(call, run, compensated)
        self._latest_answer: str | None = None
        for answer in answers_in(journals[run.run]):
            self.texts[answer.name] = statements.of_answer(answer, run)
            if run.finished and not run.ended:
                self._latest_answer = answer.name
        if run.ended:
            self.texts[None] = statements.of_end(run, output)

    @classmethod
    async def read(cls, connection: Connection, tree: _RunTree) -> _Statements:
        journals: Journals = {}
        for name, records in tree.journals.items():
            journals[name] = []
            for record in records:
                if isinstance(record, Commit):
                    journals[name].append(record)
                else:
                    journals[name].append(await filled(connection, record))
        run = await storage.with_input(connection, tree.snapshot)
        output = None
        if run.status == "completed":
            output = await storage.output_of(connection, run, codec.plain)
        return await asyncio.to_thread(cls, run, journals, cast("JsonValue", output))

    def find(self, run: str, call: Call | int | str | None) -> bytes:
        if isinstance(call, Call):  # not by its position, which depends on the run that listed it
            for own, text in self.texts.items():
                if isinstance(own, Call) and (own.run, own.key, own.seqs[0]) == (call.run, call.key, call.seqs[0]):
                    return text
            raise UsageError(f"{call!r} belongs to run {call.run}, not to run {run}.")
        if run not in self._histories:
            raise UsageError(f"Run {run} is not a sub-agent of run {root_of(run)}.")
        answer = self._latest_answer if call is None else call
        if run == root_of(run) and isinstance(answer, str) and answer in self.texts:
            return self.texts[answer]
        if call is not None:
            calls = views.call_list.CallList(run, call_tree(self._histories[run], self._histories.get))
            return self.texts[calls.find(call)]
        # The end of a sub-agent is the outcome of the call that started it.
        parent = next((own for own in reversed(self.texts) if isinstance(own, Call) and own.child == run), None)
        if parent not in self.texts:
            raise UsageError(f"Cannot prove the end of run {run}: it has not ended. Name one of its calls instead.")
        return self.texts[parent]


async def _read(connection: Connection, root: str, seal: Seal | None) -> _RunTree:
    deadline = time.monotonic() + _SETTLE_SECONDS
    snapshot = (await storage.require(connection, root)).snapshot
    while not snapshot.ended and time.monotonic() < deadline and await storage.unaccepted_event(connection, snapshot):
        await asyncio.sleep(0.02)  # `complete()` returns before the engine has updated the snapshot
        snapshot = (await storage.require(connection, root)).snapshot
    if snapshot.status == "purged":
        raise RunEnded(f"Run {root} was purged with its seal. Proofs that were saved earlier remain valid.")

    journals: Journals = {}
    runs = [root]
    if seal:
        runs += [run for run in _by_run(seal.entries) if root_of(run) == root]
    for run in runs:  # the list grows during the loop
        if run not in journals:
            step = snapshot.step_name if run == root else AGENT_STEP
            journals[run] = await read_journal(connection, run, step)
            runs += children_in(journals[run])
    return _RunTree(snapshot, dict(sorted(journals.items())))


async def _load(connection: Connection, root: str) -> Seal | None:
    """Read a run's seal. Raises `InvalidProof` if it is damaged."""
    for _ in range(2):  # it may be replaced during the first read
        if await connection.blobs.size(f"{root}/{SEAL_OBJECT}") is None:
            return None
        with suppress(ValueError):
            return Seal.model_validate_json(await connection.blobs.get(f"{root}/{SEAL_OBJECT}") or b"")
    raise InvalidProof("It cannot be parsed.", "unreadable")


def _authenticate(seal: Seal, trusted: Sequence[PublicKey]) -> Checkpoint:
    """Verify a seal against `trusted` (if empty, its own key) and return its checkpoint. Raises `InvalidProof`."""
    try:
        text, signer = open_note(seal.note, trusted or public_keys(seal.key))
        checkpoint = Checkpoint.decode(text)
    except (ValueError, ConfigError):
        raise InvalidProof("Its checkpoint or key is malformed.", "unreadable") from None
    if (checkpoint.size, checkpoint.root, str(signer)) != (len(seal.hashes), root_hash(seal.hashes), seal.key):
        raise InvalidProof("Its contents differ from its signed checkpoint.", "not_included")
    return checkpoint


def _by_run(entries: Iterable[SealEntry]) -> defaultdict[str, list[SealEntry]]:
    grouped = defaultdict[str, list[SealEntry]](list)
    for entry in entries:
        grouped[entry.run].append(entry)
    return grouped


def _changes(sealed: list[SealEntry], stored: list[SealEntry], *, may_grow: bool) -> Iterator[tuple[SealEntry, str]]:
    """Compare a journal with its seal. Yield each entry that differs, with the kind of change, such as ``edited``."""
    covered = stored[: len(sealed)] if may_grow else stored
    if covered == sealed:
        return
    before = [entry.digest for entry in sealed]
    after = [entry.digest for entry in stored]
    if after[: len(covered)] == before:
        for old, new in zip(sealed, covered, strict=True):
            if old != new:
                yield new, f"renumbered from {old.seq}"
                return
    counts_before = Counter(before)
    counts_after = Counter(after)
    for operation, start, stop, new_start, new_stop in SequenceMatcher(None, before, after, False).get_opcodes():
        if operation == "equal":
            continue
        missing = [entry for entry in sealed[start:stop] if counts_after[entry.digest] < counts_before[entry.digest]]
        for entry in stored[new_start:new_stop]:
            if counts_before[entry.digest] == counts_after[entry.digest]:
                yield entry, "moved"
            elif missing:
                missing.pop(0)
                yield entry, "edited"
            elif not may_grow or stop < len(sealed) or entry.digest in counts_before:
                yield entry, "inserted"
        for entry in missing:
            yield entry, "removed"


def _violations(seal: Seal, tree: _RunTree) -> list[Violation]:
    sealed = _by_run(seal.entries)
    stored = _by_run(tree.entries)
    records = {record.seq: record for record in chain.from_iterable(tree.journals.values())}
    found: list[Violation] = []
    for run in sealed | stored:
        # The holder of a cancelled or failed run may still record how its last calls ended.
        may_grow = seal.end != "completed" or _only_resolves(tree.journals.get(run, []), len(sealed[run]))
        for entry, change in _changes(sealed[run], stored[run], may_grow=may_grow):
            involved = ()
            if change != "removed" and entry.seq in records:
                involved = (records[entry.seq],)
            text = f"{_describe(entry)} was {change} after the run was sealed"
            found.append(Violation(RULE, entry.seq, text, involved))
    return found


def _only_resolves(records: Sequence[Record], sealed: int) -> bool:
    """Return whether records follow the first `sealed` ones, and each resolves another call that those left unknown."""
    later = records[sealed:]
    resolved = {record.of for record in later if isinstance(record, Resolution)}
    unknown = {start.seq for start in unsettled_starts(records[:sealed])}
    return bool(later) and len(resolved & unknown) == len(later)


def _describe(entry: SealEntry) -> str:
    if entry.run != _SNAPSHOT:
        return f"this {entry.kind} record of run {entry.run}"
    if entry.kind == "input":
        return "the run's input in its snapshot"
    return "the run's outcome in its snapshot"


def _sign(tree: _RunTree, texts: Iterable[bytes], key: PrivateKey, origin: str, now: str) -> Seal:
    seal = Seal(note="", key=str(key.public), secret=key.derive(f"salts {origin}"), entries=tree.entries, statements=[])
    seal.statements = [leaf_hash(seal.salted(text)) for text in texts]
    checkpoint = Checkpoint(origin, len(seal.hashes), root_hash(seal.hashes), (SEALED + now,))
    seal.note = key.sign(checkpoint.encode())
    return seal


async def _seal(
    connection: Connection, tree: _RunTree, texts: Sequence[bytes], key: PrivateKey, previous: Seal | None
) -> Seal:
    run = tree.snapshot
    first = next(iter(tree.journals[run.run]), None)
    # A restored book has a new id, but its runs keep the id that their idempotency keys contain.
    if isinstance(first, Claim) and first.book:
        book_id = first.book
    else:
        book_id = await read_book_id(connection)
    origin = f"{book_id}/{run.run}"
    if run.status != "completed" or (previous and previous.end):
        # One origin must never have two inconsistent trees, so a seal that may be replaced gets its own.
        digest = sha256(b"".join(texts)).hexdigest()
        suffix = key.derive(f"origin {tree.entries} {digest}")[:8]
        origin += f"/{suffix.hex()}"
    seal = await asyncio.to_thread(_sign, tree, texts, key, origin, now_of(connection))
    await store_value(connection, run.run, seal.model_dump_json().encode(), "the seal", name=SEAL_OBJECT)
    return seal


async def _intact(connection: Connection, root: str, keyring: Keyring) -> tuple[Seal | None, _RunTree]:
    """Read a run and its seal. Raises `JournalError` if they disagree, so that no new seal covers up a change."""
    try:
        seal = await _load(connection, root)
        if seal:
            await asyncio.to_thread(_authenticate, seal, keyring.trusted)
    except InvalidProof as error:
        raise JournalError(f"The seal of run {root} cannot be trusted. {error}") from None
    tree = await _read(connection, root, seal)
    if seal is None:
        return None, tree
    violations = await asyncio.to_thread(_violations, seal, tree)
    if violations:
        raise JournalError(f"Run {root} differs from its seal: {violations[0]}. Restore it from a backup.")
    return seal, tree


def _lock(connection: Connection, root: str) -> asyncio.Lock:
    """Return the lock that keeps `prove` and the engine from sealing a run at the same time, right after its end."""
    return _locks.setdefault((connection, root), asyncio.Lock())


async def prove(connection: Connection, run: str, call: Call | int | str | None, *, may_create_key: bool) -> Proof:
    """Return the proof of a call, or of the run's outcome. Seal the run first if no seal contains that statement."""
    root = root_of(run)
    async with _lock(connection, root):
        keyring = Keyring.load(connection.settings)
        seal, tree = await _intact(connection, root, keyring)
        found = await _Statements.read(connection, tree)
        statement = found.find(run, call)
        data = None
        if seal is not None:
            data = await asyncio.to_thread(seal.proof_of, statement)
        while seal is None or data is None:
            signer = keyring.signer
            if may_create_key and seal is None and not keyring.trusted:
                signer = await asyncio.to_thread(signing_key, connection.settings)
            if signer is None:
                advice = f"Create one with `agentbook proof key`, or set {VARIABLE}."
                raise UsageError(f"Cannot seal run {root}: this process has no signing key. {advice}")
            seal = await _seal(connection, tree, [*found.texts.values()], signer, seal)
            data = await asyncio.to_thread(seal.proof_of, statement)
    return await asyncio.to_thread(verify, data, seal.key)


async def seal_ended(connection: Connection, run: str) -> None:
    """Seal an ended run or a finished block, if this process has a signing key. Raises only server errors."""
    try:
        keyring = Keyring.load(connection.settings)
        if keyring.signer is None or root_of(run) != run:
            return
        async with _lock(connection, run):
            seal = await _load(connection, run)
            if seal is None or seal.end is None:
                seal, tree = await _intact(connection, run, keyring)
                found = await _Statements.read(connection, tree)
                await _seal(connection, tree, [*found.texts.values()], keyring.signer, seal)
    except RunEnded:
        pass  # it was purged in the meantime
    except Exception as error:
        if isinstance(error, SERVER_ERRORS) and not isinstance(error, ConfigError):
            raise  # the engine retries
        log.warning("Run %s has ended, but was not sealed: %s", run, error)


async def check_seal(connection: Connection, run: str, report: CheckReport, keys: Sequence[PublicKey]) -> CheckReport:
    """Add the comparison with the run's seal to an audit. If `keys` are given, one of them must have sealed the run."""
    root = root_of(run)
    trusted = keys or Keyring.load(connection.settings).trusted

    def failed(*violations: Violation) -> CheckReport:
        return replace(report, violations=(*violations, *report.violations))

    try:
        seal = await _wait_for_seal(connection, root, timeout_seconds=_SETTLE_SECONDS if keys else 0)
        if seal is None:
            if keys:
                return failed(Violation(RULE, 0, "the run has no seal", ()))
            if trusted:
                return replace(report, seal="the run is not sealed")
            return report
        checkpoint = await asyncio.to_thread(_authenticate, seal, trusted)
        tree = await _read(connection, root, seal)
    except InvalidProof as error:
        return failed(Violation(RULE, 0, f"the seal cannot be trusted. {error}", ()))
    except RunEnded:
        return report
    violations = await asyncio.to_thread(_violations, seal, tree)
    if violations:
        return failed(*violations)
    sealed_at = " ".join(checkpoint.extensions).removeprefix(SEALED)
    text = f"it matches the seal of {sealed_at}, signed by {seal.key}"
    uncovered = set(tree.entries) - set(seal.entries)
    later = sorted(entry.seq for entry in uncovered if entry.seq)
    if later:
        text += f"\nthe seal does not cover {len(later):,} later records, from record {later[0]}"
    if not trusted:
        text += "\nthis process does not know that key: check with --key"
    return replace(report, seal=text)


async def _wait_for_seal(connection: Connection, root: str, timeout_seconds: float) -> Seal | None:
    deadline = time.monotonic() + timeout_seconds
    while True:
        seal = await _load(connection, root)
        if seal is not None or time.monotonic() >= deadline:
            return seal
        await asyncio.sleep(0.05)
