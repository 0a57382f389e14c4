"""The requests that the tests of rollback refuse: calls of every write command, and sequences that need a setup."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from itertools import groupby
from operator import attrgetter
from random import Random

from chaos.fuzz.arguments import START_MS
from chaos.fuzz.calls import Generator, data_commands
from raftkv.commands.registry import lookup
from raftkv.machine.batch import PLAIN, TXN
from raftkv.machine.transactions import ALL_OR_NOTHING
from tests.unit.hooks import test_every_write
from tests.unit.rollback.twins import (
    BEGIN,
    BRANCH,
    COMMIT,
    NOTHING,
    READY_INDEX,
    RESEED,
    ROLL_BACK,
    ROUTES,
    Node,
    Profile,
    Twins,
    commands,
    savepoint_commands,
    script,
)

NO_CASE = {"CINCR", "CDECR", "CINCRBY", "EVAL", "EVALSHA", "FCALL", "RAFT.AS", "RAFT.PUTBACK"}
"""The first three need an eventual database. Scripts are among the routes, and no request may contain RAFT.PUTBACK."""
RARE_CALLS = {name: calls[0] for name, calls in test_every_write.RARE_CALLS.items()} | {
    "HISTORY.REVERT": f"APPEND string !; SADD set new; HISTORY.REVERT INDEX {READY_INDEX} PREFIX s",
    "HISTORY.DROP": "HISTORY.DROP s",
    "CF.COMPACT": f"CF.INSERT {{t}}cuckoo ITEMS {' '.join(map(str, range(30)))} a a a a a; CF.DEL {{t}}cuckoo a; CF.COMPACT {{t}}cuckoo",
    "BRANCH.CREATE": "BRANCH.CREATE created DB 12",
    "BRANCH.DROP": "BRANCH.CREATE dropped DB 13; BRANCH.DROP dropped",
    "BRANCH.MERGE": "BRANCH.CREATE merged DB 14; COPY list copied DB 14; BRANCH.MERGE merged",
    "DELIFEQ": "DELIFEQ int 41",
    "FUNCTION FLUSH": "HOOK.DEL unused; FUNCTION FLUSH",
    "MDEL": "MDEL string list",
    "HOOK.DEL": "HOOK.DEL unused",
    "SCHEMA.DEL": "SCHEMA.DEL unused",
}
"""Requests whose last command changes what generated calls seldom do."""
WRITES = [item for item in data_commands() if item.write and not item.subcommands and item.full_name not in NO_CASE]
GROUPS = {group: [*members] for group, members in groupby(sorted(WRITES, key=attrgetter("group")), attrgetter("group"))}
EVERYTHING = Profile(is_observed=True, has_search=True, has_hooks=True)
PROFILES = {
    "bare": Profile(has_listeners=False),
    "fast": Profile(),
    "fast, large": Profile(is_large=True),
    "observed": EVERYTHING,
    "observed, large": Profile(is_large=True, is_observed=True, has_search=True),
    "tiered": Profile(is_tiered=True),
    "tiered, large": Profile(is_tiered=True, is_large=True, is_observed=True, has_search=True),
    "branch": Profile(has_branch=True, database=BRANCH),
    "parent": Profile(has_branch=True, is_large=True),
    "paged": Profile(is_tiered=True, is_large=True, page_bytes=20),
    "tiered parent": Profile(has_branch=True, is_tiered=True),
    "tiered branch": Profile(has_branch=True, database=BRANCH, is_tiered=True, is_observed=True),
}
_ATTEMPTS_MAX = 500


class _Scout:
    """Finds out whether calls change the data that twins start with. It must not rely on rollback."""

    def __init__(self):
        node = Node(replace(EVERYTHING, has_listeners=False))
        self._node, self._snapshot = node, [*node.machine.dump()]

    def changes(self, calls):
        node = self._node
        node.send(PLAIN, calls[:-1])
        before = node.machine.digest()[0]
        node.send(PLAIN, calls[-1:])
        if (has_changed := node.machine.digest()[0] != before) or len(calls) > 1:
            node.machine.load(self._snapshot)
        return has_changed


_scout = cache(_Scout)


def generator_of(seed):
    generator = Generator(Random(seed), extended=False)
    generator.boundary_share, generator.now_ms = 0.02, START_MS
    return generator


@cache
def requests_of(group, seed=0):
    """Return, for each write command of a group, a request in which it changes something."""
    generator, found = generator_of(seed), {}
    for command in GROUPS[group]:
        name = command.full_name
        generator.rng.seed(f"{name}/{seed}")  # so that a new command does not change the calls of the others
        rare = [commands(RARE_CALLS[name])] if name in RARE_CALLS else []
        requests = rare or ([generator.call(command)] for _ in range(_ATTEMPTS_MAX))
        found[name] = next(filter(_scout().changes, requests), None)
    return found


def refuse_group(twins, group, seed=0, routes=ROUTES):
    """Refuse each command of a group by itself, and then all of them together."""
    requests = [*requests_of(group, seed).values()]
    for calls in requests:
        for route in routes:
            twins.refuse(route, calls)
    twins.refuse(routes[-1], [argv for calls in requests for argv in calls])
    twins.compare(group)


SEQUENCES = {
    "order of keys": "DEL {t}hash {t}list; SET {t}new 1; SET {t}hash 2; GETDEL string; SET string 3; LPOP letters; "
    "RENAME {t}set {t}list; DEL {t}new {t}next; SET {t}new 4",
    "moves": "RPUSH list x; RENAME list {t}set; LPOP {t}set 2; MOVE {t}set 2; COPY set zset REPLACE; SADD zset x; "
    "RENAME {t}hash hash; HDEL hash a; RENAME {t}series set; RENAME j2 json; JSON.SET json $.n 7; RENAME place list",
    "long string": "SETRANGE long 5 abc; APPEND long def; PERSIST long; SETBIT long 999999 1; SETRANGE long 6 x; "
    "RENAME long {long}other; SETRANGE {long}other 0 y; APPEND long z",
    "replaced long string": "EXPIRE long 7; SETRANGE long 0 a; COPY long copy; SETRANGE long 1 b; SET long c; DEL long",
    "long string that is flushed": "SETRANGE long 0 a; FLUSHDB; SETRANGE long 20000 b; SETRANGE long 0 c",
    "expired keys": "APPEND {t}sketch a; DEL {t}json; HSET {t}vset b 1; SADD {t}stream a; HSET {t}hash d 5; "
    "HPERSIST {t}hash FIELDS 3 a b c; PEXPIRE list 0; RPUSH list a",
    "flushes": "HSET hash a 9; DEL list; FLUSHDB; HSET hash a 8; TS.CREATE s LABELS a x; FLUSHDB; SET list 1; FLUSHALL",
    "swaps": "HSET hash a 9; SWAPDB 0 1; HSET hash a 8; DEL hash; SWAPDB 0 2; SET a 1; MOVE a 3; SWAPDB 0 3; FLUSHDB",
    "labels": "TS.ALTER {t}series LABELS b y; TS.ALTER fresh LABELS a x; DEL {t}rollup; SET {t}series 1; TS.ALTER series LABELS a x",
    "search indexes": "HSET hash a 9; FT.DROPINDEX idx; HSET place a 8; FT.CREATE idx SCHEMA b TEXT; "
    "FT.ALTER full SCHEMA ADD z TAG; HSET hash z 1; FT.SYNUPDATE full h run text; FT.ALIASDEL a; FT.DROPINDEX jdx DD",
    "JSON indexes": "JSON.SET json $.n 5; JSON.INDEX ADD c $.s; JSON.INDEX DEL c $.n; JSON.SET j2 $.n 6; "
    "JSON.INDEX DEL c $.s; DEL json; JSON.INDEX ADD d $.n PREFIX j",
    "libraries": "SCRIPT LOAD 'return 1'; FUNCTION FLUSH; FUNCTION LOAD \"#!lua name=new\nredis.register_function('new', pcall)\"",
    "history": "HISTORY.KEEP s AGE 5; SET string 1; APPEND string 2; HISTORY.KEEP z; ZADD zset 5 z; HISTORY.DROP s; "
    "HISTORY.DROP j; HISTORY.DROP h; HISTORY.DROP l; HISTORY.DROP {t}; HISTORY.DROP z; HISTORY.KEEP st",
    "hooks": "HOOK.ADD a l* AFTER count; RPUSH list a; HOOK.ADD b s* AFTER fail; SET string 1; HOOK.DEL b; HOOK.DEL a; "
    "HOOK.DEL unused; SCHEMA.DEL unused; SCHEMA.SET c i* {}",
    "messages and blocked clients": "PUBLISH channel a; RPUSH awaited a; ZADD {t}cuckoo 1 a; DEL stream; SPUBLISH channel b",
    "branches": "LPOP list; DEL int; BRANCH.CREATE c DB 11; HSET hash a 9; COPY set string DB 11 REPLACE; BRANCH.MERGE c; "
    "BRANCH.CREATE d DB 10; SADD set z; COPY set string DB 11 REPLACE; BRANCH.MERGE b; BRANCH.MERGE c; BRANCH.DROP d; "
    "RPUSH list y; BRANCH.DROP b; BRANCH.DROP c; RPUSH list z; BRANCH.CREATE e DB 11; FLUSHALL",
    "changes to a branch": "DEL added; SET float 1; SET new 1; DEL new; SADD set d; DEL set; SET added 2",
}
"""Requests in which the order of the steps matters."""


def refuse_sequence(twins, name, seed=0):
    """Refuse a sequence after each step, and then commit it: whole, and with some parts rolled back."""
    calls = commands(SEQUENCES[name])
    twins.refuse_after_each_step(calls)
    twins.compare(f"the refusals of {name}")
    run_nested(twins, Random(f"{name}/{seed}"), calls)
    twins.commit(TXN, calls)
    twins.compare(f"the commit of {name}")


def veto_group(twins, group):
    """Let a hook refuse each command of a group, in a script that catches the error and goes on."""
    twins.prepare(commands("HOOK.ADD veto * AFTER veto"))
    before, after = commands("APPEND long a; LPOP list; SET veto 1"), commands("DEL veto; LPUSH list a")
    for calls in requests_of(group).values():
        if all(lookup(argv).keys_of(argv) and not lookup(argv).cross_database(argv) for argv in calls):
            twins.commit(PLAIN, [script([*before, *calls, *after])], instead=[script([*before, *after])])
    twins.compare(f"the vetoes of {group}")


def retract_reactions(twins):
    """Roll back writes whose AFTER hooks are still waiting: for a running hook, and for the end of a transaction."""
    twins.prepare(commands("HOOK.ADD b counted AFTER count"))
    with savepoint_commands():
        retracted = script([BEGIN, *commands("SET counted 1"), ROLL_BACK])
        twins.commit(TXN, [retracted, [ALL_OR_NOTHING]], instead=[NOTHING])
        trigger = commands("HOOK.ADD a trigger AFTER retract; SET trigger 1; HOOK.DEL a")
        twins.commit(TXN, trigger, instead=trigger[1:2])
    twins.compare("the retractions")


def random_calls(twins, generator):
    """Return a few calls, mostly of one group so that they meet the same keys."""
    rng = generator.rng
    group, calls = rng.choice([*GROUPS.values()]), []
    while len(calls) < 6:
        command = rng.choice(rng.choice((group, group, group, GROUPS["generic"], WRITES)))
        calls.append(
            generator.call(command) if rng.random() < 0.9 else rng.choice(commands(rng.choice([*SEQUENCES.values()])))
        )
    return [argv for argv in calls if argv[0].upper() != b"SCRIPT"]


def _nested(rng, calls):
    """Put the calls into random savepoints. Return that request, and one without the calls that are rolled back."""
    if len(calls) < 2:
        return calls, calls
    start, end = sorted(rng.sample(range(len(calls) + 1), 2))
    (sent, kept), (sent_later, kept_later) = _nested(rng, calls[start : end - 1]), _nested(rng, calls[end:])
    ending = rng.choice((COMMIT, ROLL_BACK))
    kept = [*kept, calls[end - 1], RESEED] if ending == COMMIT else []
    return (
        [*calls[:start], BEGIN, *sent, calls[end - 1], ending, *sent_later],
        [*calls[:start], RESEED, *kept, *kept_later],
    )


def run_nested(twins, rng, calls):
    """Roll parts of a script back, first with the whole script and then without."""
    sent, kept = _nested(rng, calls)
    with savepoint_commands():
        twins.refuse(ROUTES[0], sent)
        twins.commit(PLAIN, [script(sent)], instead=[script(kept)])


def run_random(profile, seed, rounds):
    twins, generator = Twins(profile), generator_of(seed)
    for _ in range(rounds):
        calls = random_calls(twins, generator)
        twins.refuse_after_each_step(calls, [generator.rng.choice(ROUTES)])
        if generator.random() < 0.5:
            run_nested(twins, generator.rng, calls)
        else:
            twins.commit(*generator.rng.choice([(TXN, calls), (PLAIN, [script(calls)])]))
        twins.compare(str(calls)[:1000])
