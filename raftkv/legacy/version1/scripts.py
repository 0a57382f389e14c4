"""Version 1 has no script cache. A cluster that ran release 7ed8c9e, which had no Lua, also keeps that release's Python
forms of redis-py's lock scripts (``Context.native_locks``).
"""

from raftkv.commands.args import INT64_MAX, INT64_MIN, invalid_expire, parse_int
from raftkv.commands.registry import Argv, Context
from raftkv.commands.scripts import evaluation
from raftkv.commands.scripts.locks import _EXTEND, _RELEASE, _VERSION_1_ARGUMENTS, is_built_in
from raftkv.commands.scripts.runtime import digest_of, number_of_keys
from raftkv.errors import CommandError
from raftkv.legacy import amends, replaces
from raftkv.protocol.replies import Reply
from raftkv.rules import Rule


@replaces(evaluation.script_load)
def _script_load(ctx: Context, argv: Argv) -> Reply:
    name = digest_of(argv[2])
    if ctx.native_locks and not is_built_in(name):
        raise CommandError("scripting is not supported yet: only the scripts of redis-py's Lock are known")
    return name


@amends(evaluation.script_exists)
def _script_exists(newer: Rule, ctx: Context, argv: Argv) -> Reply:
    return [int(is_built_in(name)) for name in argv[2:]] if ctx.native_locks else newer(ctx, argv)


@amends(evaluation.evalsha)
def _evalsha(newer: Rule, ctx: Context, argv: Argv, read_only: bool) -> Reply:
    if not ctx.native_locks:
        return newer(ctx, argv, read_only=read_only)
    count = number_of_keys(argv) if len(argv[1]) == evaluation._SHA_LENGTH else 0
    name, keys, args = argv[1].lower(), argv[3 : 3 + count], argv[3 + count :]
    wanted = _VERSION_1_ARGUMENTS.get(name)
    if wanted is None:
        raise CommandError("No matching script. Please use EVAL.", code="NOSCRIPT")
    if not keys or len(args) < wanted:
        raise CommandError(f"this script needs a key and {wanted} argument(s)")
    key, db = keys[0], ctx.db
    at_ms = db.expire_at(key)
    if db.typed(key, bytes) != args[0] or (name == _EXTEND and at_ms is None):
        return 0
    if name == _RELEASE:
        db.delete(key)
        return 1
    ttl_ms = parse_int(args[1])
    if name == _EXTEND and args[2] == b"0" and at_ms is not None:
        ttl_ms += at_ms - ctx.now_ms
    if not INT64_MIN <= ttl_ms <= INT64_MAX - ctx.now_ms:
        raise invalid_expire("pexpire")
    db.set_expiry(key, ctx.now_ms + ttl_ms)
    return 1
