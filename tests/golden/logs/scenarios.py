"""Logs whose outcome depends on the cluster version. Each is recorded on both sides of the changes that it reaches."""

from itertools import product
from random import Random

from chaos.fuzz.cases import CaseGenerator
from raftkv.access.scripts import ALL_RULES
from raftkv.commands.scripts.locks import LOCK_SCRIPTS
from raftkv.machine import memory
from raftkv.machine.batch import ALARM, PLAIN, Group, SessionRequest
from raftkv.machine.blocked_clients import block_group, leave_group
from raftkv.machine.catalog import CacheScript, Run, catalog_group
from raftkv.machine.idempotency import idempotent_group
from raftkv.machine.shards.directory import Directory, Shard, Transfer
from raftkv.machine.shards.orders import Enlist, SetDirectory, order_group
from raftkv.machine.shards.transaction_orders import Commit, Decide, Part, Prepare, TransactionId, transaction_group
from raftkv.machine.shards.transaction_sums import marked
from raftkv.protocol.encoder import encode_command
from raftkv.store.jobs import JobLimits
from raftkv.store.rdb.footer import with_footer
from tests.golden.logs.log import CALL, Log, library, repeated, words
from tests.unit.migration.module_values import module_value, payload

SCENARIOS = []
INT64_MAX = 2**63 - 1
SHARDS = (Shard(0, "a", incarnation="first"), Shard(1, "b"))
HOOKS = library(
    "hooks",
    log="redis.call('RPUSH', 'log', keys[1] .. ': ' .. table.concat(args, ' '))",
    refuse="return redis.error_reply('no')",
    funds="if redis.call('GET', keys[1]) - args[3] < 0 then return redis.error_reply('overdraft') end",
    small="return redis.call('TYPE', keys[1]).ok == 'string' and redis.call('STRLEN', keys[1]) < 3",
    copy="redis.call('HSET', 'd:copy', 't', 'written by a hook')",
)


def scenario(*versions, costs=False):
    """Register a scenario for ``versions`` and all later ones. With ``costs``, it is repeated inside scripts."""
    return lambda function: SCENARIOS.append((function, versions, costs))


def logs_of(version, release_version):
    """Yield the name and the entries of each log of a cluster version."""
    for function, versions, costs in SCENARIOS:
        if version in versions or version > versions[-1]:
            for in_scripts in (False, True) if costs and version >= 7 else (False,):
                log = Log(version, release_version)
                log.in_scripts = in_scripts
                function(log)
                if version > 1:  # a tick had no result then
                    log.tick()
                name = f"v{version}-{function.__name__}{'-costs' * in_scripts}"
                yield name, [entry.decode("latin-1") for entry in log.entries]


def once(name, *lines):
    return idempotent_group(b"u", name, b"", [*map(words, lines)], database=0, proto=2, window_ms=9999, capacity=9999)


@scenario(3, 6, 8)
def fuzzed(log):
    log.entries += [step.entry() for step in CaseGenerator(Random(log.version), extended=True).log(500, log.version)]


@scenario(1, 2, 3, 4, 7, costs=True)
def basic_types(log):
    log.run("""
        MSET a 1 b 3; SET a 2 IFEQ 1; SET a 3 IFNE 1 GET; SET a 4 XX GET EX 100; SET a 5 NX XX; CINCR c; CGET c
        BITOP DIFF d a b; BITOP DIFF1 d a; BITOP ONE d a b; BITOP andor d a b; BITOP XOR d a b; BITOP NOT d a b
        ZADD z 1 a 2 b; ZRANK z b WITHSCORE; ZREVRANK z b WITHSCORE; ZRANK z b x; ZRANK z b x y; ZREVRANK z b
        ZUNION 2 z z AGGREGATE COUNT WITHSCORES; ZINTERSTORE y 2 z z AGGREGATE COUNT; ZINTER 2 z a AGGREGATE COUNT
        ZUNIONSTORE y 2 z z AGGREGATE MAX; ZSCAN z 0 NOSCORES; ZSCAN none 0 NOSCORES; ZSCAN z 0 MATCH NOSCORES
        HSET h f 1; HSCAN h 0 NOVALUES; HSCAN none 0 NOVALUES; HSCAN a 0 NOVALUES; HSCAN h 0 COUNT x NOVALUES
        SADD s c a 10 b 9; SORT s BY nosort; SORT_RO s BY nosort; SORT s BY nosort STORE l; SORT s ALPHA GET # GET *
        OBJECT HELP; XINFO HELP; XGROUP HELP; HTTL h FIELDS 1 f; BF.ADD filter a
    """)
    log.pipeline(f"HSET h {repeated('f# #', 300)}; ZADD z {repeated('# m#', 300)}")
    log.pipeline(f"GEOADD g {repeated('13.0# 38.0# m#', 150)}")
    log.run("""
        HSCAN h 0 COUNT 1; HSCAN h 4000000000 COUNT 30; ZSCAN z 0 COUNT 1; HEXPIRE h 100 FIELDS 2 f1 f2
        HSETEX h EX 100 FIELDS 1 f3 v; HGETEX h PERSIST FIELDS 1 f3; HPERSIST h FIELDS 1 f1; HGETDEL h FIELDS 1 f2
        GEOSEARCH g FROMLONLAT 13 38 BYRADIUS 90 km ASC COUNT 2; GEORADIUS g 13 38 90 km COUNT 1 ANY
        GEOSEARCH g BYPOLYGON 3 12 37 14 37 13 39 ASC COUNT 2; GEOSEARCHSTORE t g BYPOLYGON 3 12 37 14 37 13 39
    """)
    if log.version > 1:
        log.transaction("INCR n; PUBLISH channel text")


@scenario(1, 3, 4, 9)
def expiry(log):
    log.pipeline(repeated("SET k# v PX 5;", 900), "MSET a 1 b 2 c 3")
    log.now_ms += 10
    log.run("SCAN 0 COUNT 2; DBSIZE")


@scenario(9, costs=True)
def field_expiry(log):
    log.pipeline("FT.CREATE i SCHEMA f999 TEXT g1 TEXT", f"HSET h {repeated('g# v', 200)}")
    log.pipeline(f"HSETEX h PX 5 FIELDS 1200 {repeated('f# word', 1200)}")
    log.now_ms += 10
    log.run("FT.SEARCH i word NOCONTENT; HRANDFIELD h; HRANDFIELD h 2; HRANDFIELD h -2 WITHVALUES")


@scenario(3, 4, 10)
def reply_limits(log):
    log.pipeline([b"XADD", b"s", b"1", b"f", b"v"], [b"XADD", b"s", b"2", b"f", b"x" * 100_000], "XGROUP CREATE s g 0")
    for command in ("XREAD", "XREADGROUP GROUP g c"):
        log.run(f"{command} COUNT 1 STREAMS{' s' * 200}{' 0' * 200}")
    if log.version >= 4:  # it would return nine million values before
        log.run(f"RPUSH l{' 1' * 3000}; SORT l{' GET #' * 3000}")


@scenario(2, 3, 4, 7, costs=True)
def streams(log):
    log.pipeline(repeated("XADD s # f v;", 8))
    log.run(f"""
        XGROUP CREATE s g 0; XGROUP CREATE s h 0 ENTRIESREAD 99; XGROUP CREATE s i $ MKSTREAM MKSTREAM MKSTREAM MKSTREAM
        XINFO GROUPS s; XGROUP SETID s h 1 ENTRIESREAD 50; XGROUP CREATECONSUMER s g idle; XREAD STREAMS s +
        XREAD STREAMS s t 0; XREADGROUP GROUP g c STREAMS s t 0; XREADGROUP GROUP g c STREAMS s +
        XREADGROUP GROUP g c COUNT 2 STREAMS s >; XDEL s 3; XREADGROUP GROUP g c COUNT 1 STREAMS s >; XINFO GROUPS s
        XREADGROUP GROUP g d CLAIM 0 COUNT 1 STREAMS s >; XREAD CLAIM 0 STREAMS s 0; XCLAIM s g e 99999 1
        XAUTOCLAIM s g f 99999 0; XCLAIM s g e 0 1; XAUTOCLAIM s g f 0 0 COUNT 1; XREADGROUP GROUP g c STREAMS s 0
        XREADGROUP GROUP g n NOACK STREAMS s >; XREADGROUP GROUP g late STREAMS s >; XINFO CONSUMERS s g
        XADD s ACKED MAXLEN 7 9 f v; XTRIM s MAXLEN 6 DELREF; XADD s IDMP a b * f v; XTRIM s MAXLEN 2; XINFO GROUPS s
        XINFO STREAM s; XINFO STREAM s FULL; DUMP s; XADD s 20 f v; XDEL s 20; XSETID s 19; XTRIM s MAXLEN 0
        XINFO GROUPS s; XADD o 1 f v; XSETID o 1 ENTRIESADDED {INT64_MAX}; XADD o 2 f v; XINFO STREAM o
    """)
    log.pipeline("XADD far 1 f v", repeated(f"XADD far {2**64 - 1}-# f {'v' * 30};", 100))
    log.pipeline(
        repeated(f"XADD long ### f {'v' * 4100};", 40),
        repeated(f"XADD long 999999-#000 f {'v' * 4100};", 9),
        "XINFO STREAM long; DEL long",
    )


@scenario(3, 4, 7, costs=True)
def payloads(log):
    version = log.version
    for source, commands in (
        (3, "XADD k 9 f v; XADD k 10 f v; XDEL k 10; XSETID k 9"),
        (3, "RPUSH k a b c"),
        (3, "JSON.SET k $ [1,2]"),
        (8, "XADD k 1 f v; XGROUP CREATE k g 0; XREADGROUP GROUP g c STREAMS k >"),
        (8, "HSETEX k EX 100 FIELDS 1 f v"),
        (8, "TS.ADD k 1 1"),
        (8, "VADD k VALUES 2 1 2 e"),
        (10, "BF.ADD k a"),
    ):
        if source <= version + 1:
            log.run([b"RESTORE", b"k", b"0", Log(source, source).reply_to(commands, "DUMP k"), b"REPLACE"])
    if version >= 4:
        log.run([b"RESTORE", b"module", b"0", payload(module_value("ReJSON-RL", 0, 64, 2, 1, 1))])
        expiring_hash = Log(8, 8).reply_to("HSETEX k EX 100 FIELDS 1 f v; DUMP k")
        log.run([b"RESTORE", b"old-footer", b"0", with_footer(expiring_hash[:-10], 9)])


@scenario(3, 7, costs=True)
def documents(log):
    log.run("""
        JSON.SET j:1 $ '{"a":1,"b":[1,"x",{"c":2}],"a-b":3}'; JSON.INDEX ADD j $.a; JSON.INDEX LIST
        JSON.GET j:1 FORMAT STRING; JSON.SET j:1 $.a 2 FORMAT JSON; JSON.GET j:1 '$\t.a'; JSON.GET j:1 $.b[?(@.c==2)]
        JSON.GET j:1 '$.b[?(@ in [1])]'; JSON.GET j:1 '$.b[?(@.c <> 1)]'; JSON.GET j:1 $.b[01]; JSON.GET j:1 $[a]
        JSON.GET j:1 '$.b[?(@.c==2 and @.c)]'; JSON.GET j:1 $..; JSON.GET j:1 $.b.~; JSON.ARRPOP j:1 FORMAT STRING
        JSON.GET j:1 $.b.[0]; JSON.GET j:1 '$.a '; JSON.GET j:1 '$. a'; JSON.GET j:1 $...a; JSON.GET j:1 $.b[?((@.c)==2)]
        SET text v; JSON.SET text $ 1 REPLACE; JSON.MERGE j:2 $ '{"a":null,"b":{"c":null}}'
        JSON.MERGE j:2 $.n '{"a":null}'; JSON.MERGE j:1 $.a null; JSON.MERGE j:1 $.z null; JSON.MERGE j:2 $ null
    """)


@scenario(3, 4, 10)
def documents_in_older_entries(log):
    version, log.version = log.version, 2
    log.run([*CALL, *words("JSON.SET j $ 1")])
    log.version = version
    log.run("""SCRIPT LOAD "return redis.call('JSON.GET', 'j')" """)
    log.version = 2
    log.run([*CALL, *words("JSON.SET j $ 1")])


@scenario(8, costs=True)
def time_series(log):
    log.run("""
        TS.ADD i 10 1 IGNORE 5 1; TS.ADD i 12 2 ON_DUPLICATE LAST; TS.INCRBY i 1 TIMESTAMP 13; TS.CREATE k LABELS a b
        TS.MADD k 105 4 k 130 99 k 165 16; TS.RANGE k 166 190 AGGREGATION sum 10 EMPTY
        TS.REVRANGE k 140 159 FILTER_BY_VALUE 0 20 AGGREGATION count 10 EMPTY
        TS.MRANGE 160 + FILTER_BY_VALUE 0 20 AGGREGATION twa 10 FILTER a=b
    """)


@scenario(8, costs=True)
def search(log):
    create = "FT.CREATE i PREFIX 1 d SCHEMA t TEXT n NUMERIC SORTABLE g TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM 1"
    log.pipeline(f"{create} DISTANCE_METRIC L2; FT.CREATE j ON JSON SCHEMA $.n AS n NUMERIC $.t AS t TEXT")
    log.run("""
        HSET d1 t 'running dogs' n 1 g a,b v aaaa; HSET d2 t 'dog runs' n 2 g b v bbbb; JSON.SET j $ '{"n":1,"t":"x"}'
        FT.CREATE i SCHEMA t TEXT; FT.CREATE geo SCHEMA p GEO; FT.INFO i; FT.INFO none; FT.SEARCH none *
        FT.SEARCH i dog WITHSCORES; FT.SEARCH i 'run* -@g:{a}'; FT.SEARCH i '@n:[(1 +inf] | @g:{a}' SORTBY n DESC
        FT.SEARCH i '"running dogs"' RETURN 3 n AS m; FT.SEARCH i * LIMIT 1 1 NOCONTENT; FT.SEARCH i '@none:(' VERBATIM
        FT.SEARCH i '*=>[KNN 1 @v $q AS far]' PARAMS 2 q aaab DIALECT 2; FT.SEARCH j '@n:[1 1]' RETURN 2 $.t n
        FT.SEARCH j x; FT.AGGREGATE i * GROUPBY 1 @n; FT._LIST; FT.DROPINDEX i DD; FT.DROPINDEX i
    """)


@scenario(2)
def scripts(log):
    flagged = (
        b"redis.register_function{function_name='f',callback=function() return 1 end,flags={'allow-oom','no-writes'}}"
    )
    quoted = library('"quoted"', q="return 1")
    log.run(library("one", Mixed="return 1"), library("two", mixed="return 2"), library("three", Mixed="return 3"))
    log.run([b"FUNCTION", b"LOAD", b"#!lua name=flags\n" + flagged], quoted)
    log.run([b"FUNCTION", b"RESTORE", Log(8, 8).reply_to(quoted, "FUNCTION DUMP"), b"REPLACE"])
    log.run("""
        FCALL MIXED 0; FCALL mixed 0; FUNCTION LIST; FUNCTION FLUSH SYNC x; FUNCTION RESTORE a b c; SCRIPT DEBUG YES
        SCRIPT HELP; FUNCTION HELP; EVAL 'return {redis.REDIS_VERSION, redis.REDIS_VERSION_NUM}' 0; EVAL 'error({})' 0
        EVAL 'return {math.random(100), tostring(1e15), cjson.encode({1.5})}' 0; EVAL 'return x' 0; EVAL ( 0
    """)
    log.run(*([*CALL, *words(line)] for line in ("PING a b", "TIME", "HTTL h FIELDS 1 f", "GET", "PUBLISH a b")))
    for work in (
        "redis.call('SET', 'k', 'v')",
        "redis.call('SORT', 'none')",
        "cjson.decode(cjson.encode(t)) cmsgpack.unpack(cmsgpack.pack(t))",
        "pcall(next, holes) pcall(pairs, holes) pcall(cjson.encode, holes) for _ in pairs(t) do end",
    ):
        if log.version >= 4:  # tests/unit/scripting/scripts_v3.json has the limits of earlier versions
            tables = "local t, holes = {1, 'a', {b = 2}}, {[true] = 1, [{}] = 1} for i = 1, 999 do holes[-i] = 1 end"
            emptying = "for i = 1, 998 do holes[-i] = nil end"
            loop = f"for _ = 1, 100 do {work} end while true do redis.call('INCR', 'turns') end"
            log.run([b"EVAL", f"{tables} {emptying} {loop}".encode(), b"0"], "GETDEL turns")  # the steps left


@scenario(4, 10)
def functions_across_an_upgrade(log):
    version, log.version = log.version, 3
    log.run(library("one", Mixed="return 1"), library("two", mixed="return 2"))
    log.run([b"FUNCTION", b"LOAD", library("old", old="return 3")[2] + b" local n = math.floor(tonumber('1'))"])
    log.version = version
    log.run("FCALL MIXED 0; FCALL old 0", library("new", new="return 4"), "FUNCTION LIST")
    log.version = 3
    log.run("FCALL new 0")


@scenario(2, 4, 5, 7, 8, 10)
def blocking(log):
    session = log.open_session()

    def block(client, line, sequence=0):
        run = SessionRequest(session, sequence, 0) if sequence else None
        log.add(block_group(b"n%d" % client, client, 1, 5000, 0, words(line), run))

    block(1, "BLPOP l 0", 1)
    block(2, "BLPOP l 0", 1)
    log.tick()
    log.run("RPUSH l a b")
    log.add(leave_group(b"n1", 1, 1), leave_group(b"n2", 2, 1))
    block(3, "BLPOP l 0", 1)
    log.tick()
    log.add(leave_group(b"n3", 3, 0))
    log.pipeline("XADD s 1 f v; XGROUP CREATE s g 0; XGROUP CREATE t g 0 MKSTREAM")
    block(4, "XREAD BLOCK 0 STREAMS s 0", 2)
    log.add(leave_group(b"n4", 4, 0))
    block(5, "XREAD BLOCK 0 STREAMS s t $ $")
    for client in (6, 7, 8, 9):
        block(client, f"XREADGROUP GROUP g c{client} BLOCK 0 STREAMS s t > >")
    log.transaction("XADD s 2 f v; XADD t 2 f v")
    if log.version >= 8:
        block(10, "XREADGROUP GROUP g d BLOCK 0 CLAIM 50 STREAMS s >")
    log.tick(100)
    log.run("XGROUP DESTROY s g")
    block(11, "XREADGROUP GROUP g c BLOCK 0 STREAMS t >")
    log.run("DEL t")


@scenario(3, 6)
def requests(log):
    log.add(once(b"one", "INCR a"), once(b"two", "INCR a", "INCR b"), once(b"one", "INCR a"))
    log.transaction("INCR a; RAFT.RESULT 1", run=SessionRequest(log.open_session(), 1, 0))
    log.transaction("INCR a; LPUSH a x; RAFT.ALLORNOTHING")
    log.run([b"RAFT.AS", ALL_RULES, b"", *words("HOOK.ADD h k AFTER log")])


@scenario(4, 7)
def memory_limits(log):
    log.pipeline(repeated("""JSON.SET j:# $ '{"a":#}';""", 20))
    log.add(memory.ceiling_group(0, 1 << 20), memory.reclaim_group(1))
    log.run("JSON.INDEX ADD j $.a; JSON.SET j:1 $.a 7; FT.CREATE i PREFIX 1 d SCHEMA t TEXT; HSET d:1 t word")
    log.run(HOOKS, "HOOK.ADD h d:2 AFTER copy; COPY d:1 d:2")
    log.add(memory.jobs_group(JobLimits(False, (), 0, 4000)))
    log.run("FT.CREATE late SCHEMA t TAG")
    for version in (log.version, min(log.version, 9), min(log.version, 7), log.version):
        log.version = version
        log.transaction(repeated(f"COPY d:1 d:{version}:#;", 40))
        log.run("FT.SEARCH late * LIMIT 0 0; JSON.INDEX ADD j $.b; JSON.INDEX DEL j")
        log.tick()
    log.add(memory.ceiling_group(0, 0))
    for version in (3, log.version):
        log.version = version
        log.run("SETRANGE big 5000 x; COPY big copy", [*CALL, *words("COPY big other")])


@scenario(9, costs=True)
def hooks(log):
    log.pipeline(HOOKS, "HISTORY.KEEP k; SET k 1; SET a 50; XADD s 1 f v; BRANCH.CREATE b DB 15")
    log.add(Group(PLAIN, 0, 1, encode_command(words("HOOK.ADD bare x AFTER log"))))
    log.pipeline([b"RAFT.AS", ALL_RULES, b"", *words("HOOK.ADD explicit y AFTER log")])
    log.pipeline("RAFT.AS '~app* ~log +@all' user HOOK.ADD tenant app AFTER log; SET k 2; HOOK.ADD k k BEFORE refuse")
    log.pipeline("HOOK.ADD s s AFTER log ON XADD; HOOK.ADD a a BEFORE funds ON DECRBY; HOOK.ADD c c* CHECK small")
    log.run("XADD s 2 f v; BRANCH.MERGE b; SET k 3; COPY k k DB 0 REPLACE; BRANCH.MERGE b THEIRS", database=15)
    log.run("HISTORY.REVERT INDEX 2 KEY k; MSETEX 2 app 1 secret 2 EX 60; RENAME secret app; HOOK.LIST")
    log.transaction("DECRBY a 30; DECRBY a 30; INCRBY b 60")
    log.transaction("INCR b; SORT none STORE out; COPY b b2; SET c long")
    log.pipeline("TS.CREATE t; TS.CREATE rollup; TS.CREATERULE t rollup AGGREGATION sum 10; TS.ADD t 1 1")
    log.pipeline("HOOK.ADD r rollup CHECK small; HSET d2 f a; HSET d1 f a; FT.CREATE i PREFIX 1 d SCHEMA f TAG")
    log.transaction("INCR b; TS.ADD t 20 1")
    log.pipeline("HOOK.ADD d d* AFTER log; FT.DROPINDEX i DD; HOOK.ADD e d* BEFORE refuse; HSET e f a")
    log.pipeline("HOOK.DEL e; HSET d3 f a; HOOK.ADD e d* BEFORE refuse; FT.CREATE i PREFIX 1 d SCHEMA f TAG")
    log.run("FT.DROPINDEX i DD; LRANGE log 0 -1; HOOK.ERRORS")


@scenario(9)
def schemas(log):
    for pattern in (r"^\\<b\\>$", r"^\\d\\w\\s.$", "[[:alpha:]]", "[a&&b]", "(?i)B", "(?=b)", "[^]", r"\\pL", "[]a]"):
        log.run(f"""SCHEMA.SET s k '{{"type":"string","pattern":"{pattern}"}}'""")
        log.pipeline("SET k b; SET k <b>; SET k '1é x'; SET k 12")
    log.run("""
        SCHEMA.SET s k 10:{}; SCHEMA.SET s k '{"a":}'; SCHEMA.SET '' k {; SCHEMA.SET s k '{"enum":["1",true]}'; SET k 1
        SCHEMA.SET s k '{"not":{"type":"integer"}}'; SET k 1; SCHEMA.SET s k '{"maximum":3}'; SET k 5; SCHEMA.LIST
    """)


@scenario(9)
def branches(log):
    log.pipeline("SET used 1; DEL used", database=15)
    log.pipeline("SET k 1 PX 500; SET gone 1 PX 500; HSET h g 1; HSETEX h PX 500 FIELDS 1 f v; HSET big g 1")
    log.pipeline(f"HSETEX big PX 500 FIELDS 900 {repeated('f# v', 900)}; FT.CREATE i PREFIX 1 d SCHEMA t TEXT")
    log.pipeline("BRANCH.CREATE b DB 1; DEL k; HPERSIST h FIELDS 1 f")
    log.pipeline("PERSIST k; SET gone 2 KEEPTTL; HSET d t 'some words'", database=1)
    log.now_ms += 1000
    log.pipeline("HSET big g 2", database=1)
    log.tick()
    log.run("BRANCH.LIST; BRANCH.DIFF b; BRANCH.MERGE b; BRANCH.MERGE b THEIRS; BRANCH.DROP b x")
    log.pipeline(HOOKS, "HOOK.ADD h d* AFTER log")
    log.pipeline(repeated("HSET d# t a;", 80), database=1)
    log.pipeline("BRANCH.MERGE b PARTIAL; FT.DROPINDEX i; BRANCH.DROP b IFUNCHANGED; FLUSHALL")
    log.pipeline(repeated("BRANCH.CREATE b#;", 15))
    log.run("BRANCH.CREATE last; FLUSHALL")


@scenario(9, costs=True)
def reverts(log):
    log.pipeline("HISTORY.KEEP d; FT.CREATE i SCHEMA t TEXT; HSET d t 'first words'")
    log.run("HSET d t other; HISTORY.REVERT INDEX 1 PREFIX d; FT.SEARCH i first; HISTORY.AT INDEX 2 HSCAN d 0")


@scenario(7)
def first_shard(log):
    enlist = order_group(Enlist(0, Directory(1, SHARDS)))
    log.run("HISTORY.KEEP k")
    log.add(enlist)
    log.run("HISTORY.DROP k")
    log.add(enlist, catalog_group(CacheScript(b"return 1")), catalog_group(Run(0, HOOKS)))
    for line in ("JSON.INDEX ADD j $.a", "FT.CREATE i SCHEMA t TEXT", "HOOK.ADD h k AFTER log", "SCHEMA.SET s s {}"):
        log.add(catalog_group(Run(0, words(line), as_version_9=True)))
    if log.version >= 10:
        log.add(catalog_group(Run(0, words("FT.ALIASADD a i"), as_version_9=True)))
    log.run("SWAPDB 0 1; HISTORY.INFO; HISTORY.REVERT INDEX 1 PREFIX k; MSET a 1 b 2")
    log.run([b"RAFT.AS", ALL_RULES, b"proxy u", b"EVAL", b"redis.call('GET', 'a') return redis.call('GET', 'b')", b"0"])
    for probe in ("HTTL b FIELDS 1 f", "ZRANK b m WITHSCORE", "XREADGROUP GROUP g c CLAIM 0 STREAMS b >"):
        log.run(f"""EVAL "redis.pcall(unpack(ARGV)) return redis.call('INCR', 'a')" 0 {probe}""")
    log.add(order_group(SetDirectory(Directory(2, SHARDS, (Transfer(0, 9, 1),)))), once(b"one", "INCR a"))
    log.run("MSET a 1 b 2")


@scenario(7)
def other_shard(log):
    home = Log(9, 9)
    home.add(order_group(Enlist(0, Directory(1, SHARDS))))
    log.add(order_group(Enlist(1, Directory(1, SHARDS))))
    for line in ("JSON.INDEX ADD j $.a", "FT.CREATE i SCHEMA t TEXT", "FT.DROPINDEX i", "SCHEMA.SET s s {}"):
        home.add(catalog_group(Run(0, words(line))))
        log.add(*map(catalog_group, home.applied()[0].catalog.content().orders_after(None)))
    if log.version >= 10:  # the earlier release cannot decode these records
        home.version = 10
        home.add(catalog_group(Run(0, words("SCHEMA.SET t t {}"))))
        for version in (9, log.version):
            log.version = version
            log.add(*map(catalog_group, home.applied()[0].catalog.content().orders_after(None)))
            log.add(order_group(SetDirectory(Directory(2, SHARDS, eventual=(16,)))))


@scenario(10)
def transactions_across_shards(log):
    log.add(order_group(Enlist(0, Directory(1, SHARDS))))
    first, second = (marked(TransactionId(b"origin-1", number, log.now_ms)) for number in (1, 2))
    part = Part(0, [words("MSET a 1 b 2")])
    for version in (9, log.version):
        log.version = version
        log.add(transaction_group(Prepare(first, 0, part, 2, 1, 1000, revision=1)))
        log.run("INCR a")
        log.add(*map(transaction_group, (Commit(first), Decide(second, 0, part, 2, (1,), b"", revision=1))))


@scenario(9, costs=True)
def search_options(log):
    """Reaches what the search of version 9 shares with today's."""
    fields = "t TEXT WEIGHT 2 n NUMERIC g TAG INDEXMISSING v VECTOR HNSW 8 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 M 4"
    log.pipeline(f"""
        FT.CREATE i PREFIX 1 d SCHEMA {fields}; FT.CREATE j ON JSON SCHEMA $.t AS t TEXT
        HSET d1 t 'red dog' n 2 g 'a b,c' v aaaa x y; HSET d2 t dogs n 2 g a v bbbb; HSET d3 t red; HSET d4 n 1 g c
        HSET d6 n bad; HSET d5 v bad; HPEXPIRE d1 1 FIELDS 1 x; JSON.SET j $ '{{"t":"x","a":[{"1," * 500}true]}}'
    """)
    for query in (
        "red ~dog",
        "(red|*og*)=>{$weight:3} -dogs",
        "red=>{$weight:0}",
        "red=>{$weight:-1}",
        "red=>{$weight:inf}",
        "@g:{$blanks}",
        "@g:{$blanks*}",
        "@g:{*$end}",
        "ismissing(@g) | @n!=2",
        "@v:[VECTOR_RANGE 1 $q]=>{$yield_distance_as:far}",
        "(@n:[1 2])=>[KNN 2 @v $q EPSILON 0.5]",
        "@n:{a}",
        "@g:a",
        "@t:[1 2]",
        "*=>[KNN 1 @t $q]",
    ):
        log.run(f"FT.SEARCH i '{query}' WITHSCORES DIALECT 2 PARAMS 6 q aaaa blanks ' a ' end ' b '")
    log.run("""
        FT.SEARCH i * SORTBY n WITHSORTKEYS; FT.SEARCH i * SORTBY n DESC NOCONTENT; FT.SEARCH i * SORTBY t WITHSORTKEYS
        FT.SEARCH i red FILTER n 1 2 _PARTIAL; FT.SEARCH j x; FT.SEARCH j x RETURN 1 $.a[-1]; FT.INFO i
        FT.CREATE skipping SKIPINITIALSCAN SCHEMA t TEXT
    """)
    log.pipeline([b"HSET", b"d3", b"x", b"x" * 250_000])
    log.run(f"FT.SEARCH i red RETURN 900 {repeated('x AS x#', 300)}")  # exceeds the budget
    log.pipeline(f"HSET d4 {repeated('f# #', 900)}; HPEXPIRE d4 1 FIELDS 900 {repeated('f#', 900)}")
    log.run("FT.SEARCH i @g:{c}")  # while expired fields await removal


@scenario(3)
def script_values(log):
    """Reaches what the first interpreter shares with today's."""
    for code in (
        "redis.call('RPUSH', 'l', 1, -0.5, 0.1, 1e16, 1e17, -1e17, 2^63, 1/0) return redis.call('LRANGE', 'l', 0, -1)",
        "return {redis.pcall('ECHO', true), redis.pcall('ECHO', {}), redis.sha1hex('a')}",
        "return {1.9, -1.9, 2^62, 2^63, -2^63, -2^64, 1/0, -1/0, 0/0}",
        "local a = {x = true, y = nil, z = 1.5}\nlocal function f()\nreturn redis.call('GET', 'l', a.z) end\nreturn f()",
        "local function f(n) if n == 0 then return 'tail calls' end return f(n - 1) end return {pcall(f, 30000)}",
    ):
        log.run([b"EVAL", code.encode(), b"0"])


@scenario(1, 2, 4, 10)
def locks(log):
    release, extend, later_extend, reacquire, _ = (name.decode() for name in LOCK_SCRIPTS)
    lines = f"""
        SCRIPT LOAD 'return 1'; SCRIPT EXISTS {release} {later_extend}; SET k me; EVALSHA {extend} 1 k me 50 0
        EVALSHA {reacquire} 1 k me 900; EVALSHA {extend} 1 k me 50 0; EVALSHA {extend.upper()} 1 k me 500 1; PTTL k
        EVALSHA {later_extend} 1 k me 50 0; EVALSHA {extend} 1 k me; EVALSHA {reacquire} 1 k me {INT64_MAX}
        EVALSHA {reacquire} 1 k me x; EVALSHA {release} 0; EVALSHA {release} 1 k other; EVALSHA {release} 1 k me
    """.strip().replace("\n", ";")
    for line in lines.split(";"):  # ``run`` would leave them out for the first release
        log.add(Group(PLAIN, 0, 1, encode_command(words(line))))


@scenario(2, 3, 10)
def full_disk(log):
    log.run("RPUSH l 1 2; SET v1 a; SORT l GET v* GET # STORE sorted")
    log.add(block_group(b"n1", 1, 1, 5000, 0, words("BLPOP l 0"), None))
    log.add(Group(ALARM, 0, 1, encode_command(words("RAISE n2 NOSPACE full"))), leave_group(b"n1", 1, 0))
    log.run("LRANGE l 0 -1")


@scenario(4, 10)
def libraries_of_one_interpreter(log):
    version, log.version = log.version, 3
    log.run([b"FUNCTION", b"LOAD", library("old", old="return redis.call('TIME')")[2] + b" collectgarbage('nothing')"])
    log.version = version
    log.run([b"FUNCTION", b"LOAD", library("new", new="return 2")[2].replace(b"redis.", b"server.")])
    log.run("FCALL old 0; FCALL new 0")
    log.version = 3
    log.run("FCALL old 0; FCALL new 0")


@scenario(8, 10)
def payloads_in_older_entries(log):
    write = "HSETEX k EX 100 FIELDS 1 f v"
    log.run(write)  # so that only the encoding or the footer can be refused
    values = [log.reply_to(commands, "DUMP k")[:-10] for commands in (write, "SET k v")]
    for version in (7, log.version):
        log.version = version
        for value, footer in product(values, (9, 12)):
            log.run([b"RESTORE", b"copy", b"0", with_footer(value, footer), b"REPLACE"])


@scenario(7)
def index_growth(log):
    """Has more keys than an estimate samples, so that it differs from the real size."""
    log.pipeline(repeated("""JSON.SET j:# $ '{"a":[#,1,2],"b":#}';""", 300), repeated("SET k# v;", 300))
    log.add(memory.ceiling_group(0, 1 << 20))
    log.run("JSON.INDEX ADD j $.a[*]; JSON.INDEX ADD j $.b")
    log.tick()
    if log.version >= 9:
        log.run(HOOKS, "FT.CREATE i PREFIX 1 d SCHEMA t TEXT; HSET d:1 t word; FT.SEARCH i word")
        log.run("HOOK.ADD h d:2 AFTER copy; COPY d:1 d:2")


@scenario(9, costs=True)
def work_limits(log):
    """Exceeds each limit that refuses work before it takes long."""
    patterns = repeated('"a#",', 101)
    log.run(f"""
        JSON.SET j $ '[{patterns} 1]'; JSON.GET j '$[?match(@, @)]'; JSON.MSET j $[0] 1 j $[0] 2
        CMS.INITBYDIM c 1 4096; CMS.QUERY c a; CMS.QUERY c {repeated("#", 2000)}
        BF.INSERT b CAPACITY 1 ITEMS {repeated("#", 9)}; CF.INSERT f CAPACITY 4 ITEMS {repeated("#", 20)}
        TS.ADD t 1 1; TS.ADD t 9999999 1; TS.RANGE t - +; TS.RANGE t - + AGGREGATION sum 1 EMPTY
        FT.CREATE i PREFIX 1 h: SCHEMA n NUMERIC; HISTORY.KEEP h:; HSET h:a n 1; JSON.SET h:j $ [1,2]; BF.ADD h:b a
    """)
    point = f"INDEX {len(log.entries)}"
    log.run(f"""
        HISTORY.AT {point} JSON.GET h:j $..*; HISTORY.AT {point} BF.EXISTS h:b a; HSET h:a n 2
        HISTORY.REVERT {point} PREFIX h:; HISTORY.AT {point} EXISTS {repeated("h:#", 10_001)}
    """)


@scenario(9, costs=True)
def work_of_hooks(log):
    """A script's JSON command also paid for its dry run, and for the FT.TAGVALS of its hooks."""
    reads = "redis.pcall('FT.TAGVALS', 'i', 't') redis.pcall('JSON.GET', 'j', '$..*') redis.pcall('BF.ADD', 'b', 1)"
    log.pipeline(library("work", reads=reads, accept="return true", spin="while true do end"))
    log.run("FT.CREATE i PREFIX 1 d SCHEMA t TAG; HSET d t a,b,c; JSON.SET j $ [1,2]; FT.TAGVALS i t")
    for hook in ("BEFORE reads", "CHECK accept", "AFTER reads", "BEFORE spin"):
        log.run(f"""
            HOOK.ADD h k* {hook}; JSON.SET k1 $ [1,2]; JSON.NUMINCRBY k1 $[*] 1; SET k2 v; BF.ADD k3 a; HOOK.DEL h
        """)
