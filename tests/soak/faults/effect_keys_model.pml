/* The protocol of effect keys: one key, its ledger entry, the journals of three runs, and a service.
 *
 * It models agentbook/durable/calls/effect_keys.py and agentbook/durable/journal/effect_ledger.py. To check it, run
 * `make soak NAME=model-check`.
 *
 * Every read, write and effect is a separate transition. A successor may claim a run at any moment, while the old
 * holder continues. That covers stalls, and a kill is a stall that never ends.
 *
 * The model has one resolution, and reads a journal atomically. It omits restores, the release of a failed key, and
 * whether a waiting call ever continues.
 *
 * effect_keys.py, beside this file, defines these macros:
 *   CALLS     starts the competing calls.
 *   WITHOUT   the guard to remove, or 0.
 *   DEDUP     0: the service ignores idempotency keys. The operator says "did not happen" only if that stays true.
 *             1: the service stores the first response for each key. The operator may overlook a stalled holder.
 *   SAGA      1: a result may be compensated until its saga ends.
 *   RELEASE   1: a user releases the key.
 *   PURGE     1: run 0 ends and is purged.
 *   LOST_ACK  1: the acknowledgement of a reservation may be lost.
 */

#define GUARD_COMPARE_AND_SWAP              1
#define GUARD_INTENT_IS_FENCED              2
#define GUARD_RESERVATION_NEVER_EXPIRES     3
#define GUARD_INTENT_NEVER_EXPIRES          4
#define GUARD_OTHER_RECORD_VOIDS            5
#define GUARD_TAIL_IS_UNCHANGED             6
#define GUARD_MISSING_HISTORY_IS_UNKNOWN    7
#define GUARD_SETTLE_BEFORE_PURGE           8
#define GUARD_WAIT_FOR_OPEN_SAGA            9
#define GUARD_ONLY_OWNER_COMPENSATES        10
#define GUARD_FREE_AFTER_COMPENSATION       11
#define GUARD_RELEASE_ONLY_FINISHED         12
#define GUARD_RESOLUTION_NAMES_ATTEMPT      13
#define GUARD_NEW_GENERATION_AFTER_UNDO     14
#define GUARD_NEW_GENERATION_FOR_FALLBACK   15
#define GUARD_SAME_GENERATION_OTHERWISE     16
#define GUARD_DOUBT_PINS_GENERATION         17
#define GUARD_READ_STATE_AFTER_END          18
#define ON(guard) (WITHOUT != guard)
#define OFF(guard) (WITHOUT == guard)

#define RUNS 3
#define RECORDS 12      /* per journal */
#define GENERATIONS 8
#define PINNED 9        /* as `refused`: no failure raises the generation */

mtype = {
  OTHER,                /* a record that is not an intent with this key */
  UNUSED,               /* never reserved, or the reservation is void */
  DOUBTED,              /* resolved as "did not happen" */
  FAILED,
  UNDONE,               /* compensated or released */
  RESERVED,             /* no record follows the reservation yet */
  OPEN,                 /* an intent without an outcome: running or unknown */
  PROVISIONAL,          /* done, in an open saga */
  DONE
};
#define IS_FREE(state) (state == UNUSED || state == DOUBTED || state == FAILED || state == UNDONE)

/* Reserves the key for the record that follows the first `after` records of the run `owner`. */
typedef Entry {
  byte seq, owner, claim, after;
  byte generation;      /* the idempotency key */
  byte refused;         /* the first request that failed under this generation */
  byte request;
  mtype settled         /* the state, if the journal cannot hold it */
};

Entry ledger;
mtype journal[RUNS * RECORDS];  /* for an intent, what the later records say about it */
byte size[RUNS], claims[RUNS];
bool ended[RUNS], purged[RUNS];
bool locked;                    /* the lock of the writer that sibling tasks share */
#define INTENT_OF(entry) (entry.owner * RECORDS + entry.after)
#define NEXT_RECORD(id) (id * RECORDS + size[id])

/* The world, which the protocol cannot read. */
byte effects;                   /* those that are neither compensated nor released */
bool took_effect[RUNS * RECORDS], in_flight[RUNS * RECORDS], reused[RUNS * RECORDS];
bool any_doubt;
byte first_request[GENERATIONS];
mtype response[GENERATIONS];

inline read_entry() {
  seen.seq = ledger.seq;
  seen.owner = ledger.owner;
  seen.claim = ledger.claim;
  seen.after = ledger.after;
  seen.generation = ledger.generation;
  seen.refused = ledger.refused;
  seen.request = ledger.request;
  seen.settled = ledger.settled
}

/* Variables are reset after their last use, because stale values multiply the states. */
inline forget_entry() {
  seen.seq = 0;
  seen.owner = 0;
  seen.claim = 0;
  seen.after = 0;
  seen.generation = 0;
  seen.refused = 0;
  seen.request = 0;
  seen.settled = 0;
  state = 0
}

/* The first row that applies decides. */
inline read_state(entry) {
  state = (entry.seq == 0                     -> UNUSED :
          (entry.settled                      -> entry.settled :
          (purged[entry.owner]                -> (ON(GUARD_MISSING_HISTORY_IS_UNKNOWN) -> OPEN : UNUSED) :
          (size[entry.owner] == entry.after   -> RESERVED :
          (journal[INTENT_OF(entry)] == OTHER -> (ON(GUARD_OTHER_RECORD_VOIDS) -> UNUSED : RESERVED) :
          journal[INTENT_OF(entry)])))))
}

inline settle(value) {
  ledger.seq++;
  ledger.settled = value
}

#define append(id, kind) journal[NEXT_RECORD(id)] = kind; size[id]++
#define take_over(id) claims[id]++; append(id, OTHER)
#define HOLDS_RUN (claims[id] == claim)

inline choose_generation() {
  if
  :: state == DOUBTED && ON(GUARD_DOUBT_PINS_GENERATION) -> seen.refused = PINNED
  :: state == FAILED && !seen.refused -> seen.refused = seen.request
  :: else
  fi;
  if
  :: ((state == UNDONE && ON(GUARD_NEW_GENERATION_AFTER_UNDO)) ||
      (seen.refused && seen.refused != PINNED && seen.refused != request && ON(GUARD_NEW_GENERATION_FOR_FALLBACK)) ||
      OFF(GUARD_SAME_GENERATION_OTHERWISE)) ->
     seen.generation++;
     seen.refused = 0
  :: else
  fi;
  generation = DEDUP * seen.generation
}

/* A call in the run `id`. Equal calls have the same `request`. It claims the run, unless it is one of two siblings. */
proctype call(byte id; byte request; bool is_sibling) {
  Entry seen;
  mtype state, outcome;
  byte claim, tail, intent, generation;
  bool retried;
end:
  atomic {
    !ended[id];
    if
    :: is_sibling -> claim = 0
    :: else ->
       take_over(id);
       claim = claims[id]
    fi;
    tail = size[id]
  }
again:
  atomic { read_entry() }
  atomic {              /* Read the owner's journal, and decide. */
    read_state(seen);
    if
    :: IS_FREE(state)
    :: state == RESERVED && seen.owner == id && seen.claim == claim
    :: state == RESERVED && OFF(GUARD_RESERVATION_NEVER_EXPIRES)
    :: state == OPEN && OFF(GUARD_INTENT_NEVER_EXPIRES)
    :: state == DONE || (state == PROVISIONAL && OFF(GUARD_WAIT_FOR_OPEN_SAGA)) ->
       if
       :: seen.seq == ledger.seq ->
          assert(effects == 1);         /* A duplicate gets only a real result. */
          reused[INTENT_OF(seen)] = SAGA
       :: else
       fi;
       if
       :: OFF(GUARD_ONLY_OWNER_COMPENSATES) -> effects = 0
       :: true
       fi;
       goto stop
    :: else -> goto stop                /* It waits or halts. Asking again later equals starting later. */
    fi
  }
  atomic {              /* Reserve the key. */
    !(is_sibling && locked);
    locked = locked || is_sibling;
    if
    :: HOLDS_RUN -> tail = size[id]
    :: else
    fi;
    if
    :: ((ledger.seq == seen.seq || OFF(GUARD_COMPARE_AND_SWAP)) &&
        (state != RESERVED || seen.after == tail ||
         OFF(GUARD_TAIL_IS_UNCHANGED) || OFF(GUARD_RESERVATION_NEVER_EXPIRES))) ->
       choose_generation();
       ledger.seq++;
       ledger.owner = id;
       ledger.claim = claim;
       ledger.after = tail;
       ledger.settled = 0;
       ledger.generation = generation;
       ledger.refused = DEDUP * seen.refused;
       ledger.request = DEDUP * request;
       forget_entry()
    :: else ->
       locked = locked && !is_sibling;
       forget_entry();
       goto again
    fi
  }
  atomic {              /* Append the intent. */
    locked = locked && !is_sibling;
    if
    :: LOST_ACK && !retried ->
       retried = true;
       goto again
    :: HOLDS_RUN || OFF(GUARD_INTENT_IS_FENCED) ->
       intent = NEXT_RECORD(id);
       append(id, OPEN);
       in_flight[intent] = true
    :: true -> goto stop                /* It is fenced, killed or cancelled. */
    fi
  }
  atomic {              /* Call the service. */
    in_flight[intent] = false;
    if
    :: true -> goto stop
    :: DEDUP && response[generation] && first_request[generation] != request ->
       assert(any_doubt);               /* No fallback is refused without a reason. */
       outcome = FAILED
    :: DEDUP && response[generation] && first_request[generation] == request ->
       outcome = response[generation];
       took_effect[intent] = outcome == DONE
    :: !response[generation] ->
       if
       :: outcome = FAILED
       :: outcome = DONE;
          took_effect[intent] = true;
          effects++;
          assert(effects <= 1)          /* At most one call takes effect. */
       fi;
       if
       :: DEDUP ->
          response[generation] = outcome;
          first_request[generation] = request
       :: else
       fi
    fi
  }
  atomic {              /* Append the result. */
    if
    :: HOLDS_RUN && !(is_sibling && locked) ->
       /* The result is not the receipt of a compensated effect. */
       assert(outcome != DONE || effects == 1 || ended[id] || OFF(GUARD_RELEASE_ONLY_FINISHED));
       journal[intent] = (outcome == DONE && SAGA -> PROVISIONAL : outcome);
       append(id, OTHER)
    :: true
    fi
  }
stop:
  atomic {
    forget_entry();
    outcome = 0;
    claim = 0;
    tail = 0;
    intent = 0;
    generation = 0;
    retried = 0
  }
}

#define SAGA_IS_OPEN (journal[INTENT_OF(ledger)] == PROVISIONAL && !ended[ledger.owner])

/* Any holder of the owner's run completes its saga, or rolls it back. */
proctype saga() {
  byte intent;
end:
  do
  :: atomic { SAGA_IS_OPEN -> journal[INTENT_OF(ledger)] = DONE }
  :: atomic {
       SAGA_IS_OPEN;
       intent = INTENT_OF(ledger);
       if
       :: OFF(GUARD_FREE_AFTER_COMPENSATION) -> journal[intent] = UNDONE
       :: else
       fi
     }
     atomic {
       effects--;
       assert(!reused[intent])          /* No duplicate relies on a compensated effect. */
     }
     atomic {
       assert(!reused[intent]);
       journal[intent] = UNDONE;
       intent = 0
     }
  od
}

/* An operator resolves the owner's call, from either run. */
proctype operator() {
  Entry seen;
  mtype state;
  bool had_ended;
end:
  atomic {
    /* Without deduplication, "did not happen" is true only if the call cannot start any more. */
    ledger.seq && (DEDUP || !in_flight[INTENT_OF(ledger)]);
    read_entry();
    read_state(seen);
    had_ended = ended[seen.owner];
    if
    :: state == OPEN && (DEDUP || size[seen.owner] > seen.after) ->
       state = (took_effect[INTENT_OF(seen)] -> DONE : DOUBTED)
    :: else -> goto stop
    fi
  }
  atomic {
    any_doubt = DEDUP && (any_doubt || state == DOUBTED);
    if
    :: (((ON(GUARD_READ_STATE_AFTER_END) -> had_ended : ended[seen.owner]) && ledger.seq == seen.seq) ||
        OFF(GUARD_RESOLUTION_NAMES_ATTEMPT)) ->
       settle(state)
    :: !ended[seen.owner] && journal[INTENT_OF(seen)] == OPEN ->
       journal[INTENT_OF(seen)] = (state == DONE && SAGA -> PROVISIONAL : state);
       take_over(seen.owner)
    :: else
    fi
  }
stop:
  atomic {
    forget_entry();
    had_ended = 0
  }
}

proctype release() {
  Entry seen;
  mtype state;
  atomic { read_entry() }
  atomic { read_state(seen) }
  atomic {
    if
    :: (state == DONE || (state == OPEN && OFF(GUARD_RELEASE_ONLY_FINISHED))) && ledger.seq == seen.seq ->
       effects = 0;
       settle(UNDONE)
    :: else
    fi;
    forget_entry()
  }
}

/* Run 0 ends, which does not fence its holder, and is purged. */
proctype purge() {
  Entry seen;
  mtype state;
  byte known;           /* the sequence of the entry, if its outcome was known before the purge */
end:
  atomic { !(ledger.owner == 0 && journal[INTENT_OF(ledger)] == PROVISIONAL) -> ended[0] = true }
again:
  atomic { read_entry() }
  atomic { read_state(seen) }
  atomic {
    if
    :: seen.seq && seen.owner == 0 && !seen.settled && ON(GUARD_SETTLE_BEFORE_PURGE) ->
       if
       :: ledger.seq == seen.seq -> settle((state == RESERVED -> OPEN : (state == PROVISIONAL -> DONE : state)))
       :: else
       fi;
       forget_entry();
       goto again
    :: else ->
       known = (state == DONE || IS_FREE(state) -> seen.seq : 0);
       forget_entry()
    fi
  }
  atomic {
    take_over(0);
    purged[0] = true;
    read_state(ledger);
    assert(!known || known != ledger.seq || state != OPEN);     /* A known outcome stays known. */
    state = 0;
    known = 0
  }
}

init {
  mtype state;
  atomic {
    CALLS;
    run operator();
    if :: SAGA -> run saga() :: else fi;
    if :: RELEASE -> run release() :: else fi;
    if :: PURGE -> run purge() :: else fi
  }
  atomic {              /* In the end, after a takeover, the key's state is true or can be resolved. */
    timeout;
    take_over(ledger.owner);
    read_state(ledger);
    assert(state != RESERVED);
    assert(state != DONE || effects == 1);
    /* Without a guard, the search continues to the second effect, which is the clearer counterexample. */
    assert(!IS_FREE(state) || effects == 0 || any_doubt || WITHOUT)
  }
}
