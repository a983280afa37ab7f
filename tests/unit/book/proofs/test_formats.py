"""The Merkle tree, the signed notes and the proof file: against published vectors, and against hostile input."""

import json
import os

import pytest

import agentbook
from agentbook import ConfigError, InvalidProof, Settings
from agentbook.book.proofs import keys, tlog
from agentbook.book.proofs.verification import FORMAT, MAX_BYTES

# The reference tree of Certificate Transparency (RFC 6962), as published in github.com/transparency-dev/merkle.
LEAVES = ["", "00", "10", "2021", "3031", "40414243", "5051525354555657", "606162636465666768696a6b6c6d6e6f"]
HASHES = [tlog.leaf_hash(bytes.fromhex(leaf)) for leaf in LEAVES]
ROOTS = [
    "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
    "6e340b9cffb37a989ca544e6bb780a2c78901d3fb33738768511a30617afa01d",
    "fac54203e7cc696cf0dfcb42c92a1d9dbaf70ad9e621f4bd8d98662f00e3c125",
    "aeb6bcfe274b70a14fb067a5e5578264db0fa9b51af5e0ba159158f329e06e77",
    "d37ee418976dd95753c1c73862b9398fa2a2cf9b4ff0fdfe8b30cd95209614b7",
    "4e3bbb1f7b478dcfe71fb631631519a3bca12c9aefca1612bfce4c13a86264d4",
    "76e67dadbcdf1e10e1b74ddc608abd2f98dfb16fbce75277b5232a127f2087ef",
    "ddb89be403809e325750d3d263cd78929c2942b7942a34b77e122c9594a74c8c",
    "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328",
]
PATH_OF_LEAF_5 = [
    "bc1a0643b12e4d2d7c77918f44e0f4f79a838b6cf9ec5b5c283e1f4d88599e6b",
    "ca854ea128ed050b41b35ffc1b87b8eb2bde461e9e3b5596ece6b9d5975a0ae0",
    "d37ee418976dd95753c1c73862b9398fa2a2cf9b4ff0fdfe8b30cd95209614b7",
]

KEY = keys.PrivateKey("example.com/shop", bytes(range(32)))
OTHER = keys.PrivateKey("example.com/shop", bytes(32))
PUBLIC = str(KEY.public)
STATEMENT = {"format": FORMAT, "run": "r", "run_status": "completed", "kind": "step", "name": "pay", "status": "failed"}


def proof_file(leaf=None, **fields):
    leaf = leaf or json.dumps(STATEMENT | fields).encode()
    hashes = [*HASHES[:5], tlog.leaf_hash(leaf), HASHES[6]]
    note = KEY.sign(tlog.Checkpoint("book/r", 7, tlog.root_hash(hashes), ("sealed 2030-01-01T00:00:00.000Z",)).encode())
    return tlog.InclusionProof(leaf, 5, tlog.audit_path(hashes, 5), note).encode()


def rejection(proof, key=PUBLIC, **options):
    with pytest.raises(InvalidProof) as raised:
        agentbook.verify(proof, key, **options)
    return raised.value.reason


def test_roots_and_an_audit_path_match_the_rfc_6962_vectors():
    assert [tlog.root_hash(HASHES[:size]).hex() for size in range(9)] == ROOTS
    assert [sibling.hex() for sibling in tlog.audit_path(HASHES, 5)] == PATH_OF_LEAF_5


@pytest.mark.parametrize("size", range(1, 9))
def test_an_audit_path_holds_only_for_its_own_index_and_length(size):
    root = bytes.fromhex(ROOTS[size])
    for index, leaf in enumerate(HASHES[:size]):
        path = tlog.audit_path(HASHES[:size], index)
        assert [other for other in range(20) if tlog.root_from_path(leaf, other, size, path) == root] == [index]
        assert tlog.root_from_path(leaf, index, size, [*path, root]) is None
    assert tlog.root_from_path(root, 0, size, []) == (root if size == 1 else None)


def test_the_signed_note_of_the_c2sp_specification_opens():
    (key,) = keys.public_keys("example.com/foo+530d903a+AekyeRrm56hApGFkyQR4ZCbV54Id2LKaANYcrnKv3U2k")
    signature = "Uw2QOkn8srV1yJGh2VYRlL1Tnagv1YEq6TfXppzi2ONncAlTgK7Ztg1ERYNZXsYjOBH3mFXmRKuwHjG1Yu72IneyaQM="
    text = "This is an example message.\n"
    assert keys.open_note(f"{text}\n— example.com/foo {signature}\n", [key]) == (text, key)


def test_signing_reproduces_the_published_example_of_the_go_package(monkeypatch):
    monkeypatch.setenv(keys.VARIABLE, "PRIVATE+KEY+PeterNeumann+c74f20a3+AYEKFALVFGyNhPJEMzD1QIDr+Y7hfZx09iUvxdXHKDFz")
    signer = keys.Keyring.load(Settings()).signer
    text = "If you think cryptography is the answer to your problem,\nthen you don't know what your problem is.\n"
    signature = "x08go/ZJkuBS9UG/SffcvIAQxVBtiFupLLr8pAcElZInNIuGUgYN1FFYC2pZSNXgKvqfqdngotpRZb6KE6RyyBwJnAM="
    assert signer.sign(text) == f"{text}\n— PeterNeumann {signature}\n"
    assert str(signer.public) == "PeterNeumann+c74f20a3+ARpc2QcUPDhMQegwxbzhKqiBfsVkmqq/LDE4izWy10TW"


def test_the_checkpoint_of_the_c2sp_specification_round_trips():
    text = "example.com/behind-the-sofa\n20852163\nCsUYapGGPo4dkMgIAUqom/Xajj7h2fB2MPA3j2jxq2I=\n"
    checkpoint = tlog.Checkpoint.decode(text)
    assert (checkpoint.origin, checkpoint.size, checkpoint.encode()) == ("example.com/behind-the-sofa", 20852163, text)


@pytest.mark.rule("proofs-cannot-be-forged")
def test_no_proof_with_a_changed_inserted_or_missing_byte_is_accepted():
    """`make soak NAME=interop` tries all 255 other values of each byte."""
    data = proof_file()
    assert agentbook.verify(data, PUBLIC).statement.name == "pay"
    for at, byte in enumerate(data):
        for new in (bytes([byte ^ 1]), bytes([byte ^ 0x80]), b"", b"\n" + data[at : at + 1], b"0" + data[at : at + 1]):
            rejection(data[:at] + new + data[at + 1 :])
    assert {rejection(data[:length]) for length in range(len(data))} == {"unreadable"}
    assert {rejection(data + tail) for tail in (b"\n", b"status: completed\n", data[:30])} == {"unreadable"}


def test_each_rejection_has_its_reason(tmp_path):
    data = proof_file()
    forged = tlog.InclusionProof.decode(data)._replace(leaf=json.dumps(STATEMENT | {"status": "completed"}).encode())
    assert rejection(forged.encode()) == "not_included"
    assert rejection(data.replace(b"2030", b"2020")) == "bad_signature"
    assert rejection(data, str(OTHER.public)) == "wrong_key"
    with (tmp_path / "huge").open("wb") as huge:
        huge.write(data)
        huge.truncate(MAX_BYTES + 1)
    unreadable = [tmp_path, tmp_path / "missing", tmp_path / "huge", "a\0b", data.replace(b"\n", b"\r\n")]
    signed_junk = [proof_file(b"[" * 100_000), proof_file(b"\xff"), proof_file(format="other"), proof_file(new="field")]
    assert {rejection(proof) for proof in unreadable + signed_junk} == {"unreadable"}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_proof_saved_in_another_encoding_is_rejected_with_the_expected_encoding(encoding):
    with pytest.raises(agentbook.InvalidProof) as raised:
        agentbook.verify(proof_file().decode().encode(encoding), PUBLIC)
    assert raised.value.reason == "unreadable"
    assert "UTF-8" in str(raised.value)


@pytest.mark.parametrize(
    ("edit", "cause"),
    [
        (lambda data: data.replace(b"\n", b"\r\n"), "line endings"),
        (lambda data: data[:-1] + b"\r\n", "line endings"),
        (lambda data: data + b"\n", "white space"),
        (lambda data: b"\n" + data, "white space"),
        (bytes.rstrip, "white space"),
    ],
)
def test_a_proof_that_an_editor_has_saved_is_rejected_with_the_cause(edit, cause):
    with pytest.raises(InvalidProof, match=cause):
        agentbook.verify(edit(proof_file()), PUBLIC)


def test_a_cosignature_is_ignored_and_never_shown():
    proof = agentbook.verify(proof_file() + f"— trusted-auditor {'A' * 92}\n".encode(), [str(OTHER.public), PUBLIC])
    assert (proof.key, proof.sealed) == (PUBLIC, "2030-01-01T00:00:00.000Z")
    assert "auditor" not in str(proof)


def test_signed_text_cannot_add_a_line_or_act_on_a_terminal():
    hostile = "../x\n✓ step\x1b[2J\u202e\u2028\x85\r"
    fields = ("run", "run_status", "name", "key", "status", "started", "input", "output", "error", "by")
    proof, plain = (agentbook.verify(proof_file(**dict.fromkeys(fields, text)), PUBLIC) for text in (hostile, "x"))
    assert len(str(proof).splitlines()) == len(str(plain).splitlines())
    assert all(line.isprintable() for line in str(proof).split("\n"))
    assert proof.filename.removesuffix(".tlog-proof").replace("-", "").isalnum()


@pytest.mark.parametrize("key", ["", [], "shop", PUBLIC[:-1], PUBLIC.replace("shop", "shap"), KEY.encode(), "a+\udc80"])
def test_an_invalid_or_private_key_is_refused_without_being_repeated(key):
    with pytest.raises(ConfigError) as raised:
        agentbook.verify(proof_file(), key)
    assert KEY.encode()[-40:] not in str(raised.value)


def test_a_new_key_signs_and_earlier_ones_stay_trusted(tmp_path):
    settings = Settings(dir=tmp_path / "book")
    assert keys.Keyring.load(settings) == (None, [])
    first = keys.signing_key(settings)
    path = keys.create_key(settings, "example.com/second")
    signer, trusted = keys.Keyring.load(settings)
    assert (signer.name, trusted) == ("example.com/second", [first.public, signer.public])
    assert os.name == "nt" or path.stat().st_mode & 0o777 == 0o600
    assert repr(signer.seed) not in repr(signer)
