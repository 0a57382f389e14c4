/* The commands in C, and what their files share. The handler of the same name in raftkv/commands/ defines each
 * command. Errors and rare cases return FALLBACK here. */
#pragma once

#include "database.h"

typedef Outcome Handler(Run *run, const Call *call);

Handler hset, hmset, hincrby, hdel, hget, hexists, hlen, hmget, hgetall, hkeys, hvals; /* hashes.c */
Handler exists, del, type, expire, pexpire, ttl, pttl, persist; /* keys.c */
Handler lpush, rpush, lpop, rpop, llen, lrange; /* lists.c */
Handler sadd, srem, sismember, scard, smembers, spop; /* sets.c */
Handler xadd; /* streams.c */
Handler get, mget, strlen_, set, setnx, setex, psetex, mset, getdel, getex, append, incr, decr, incrby, decrby; /* strings.c */
Handler ts_add; /* timeseries.c */
Handler zadd, zincrby, zrem, zscore, zcard, zrange, zrevrange, zpopmin; /* zsets.c */

/* ---------------------------------------------------------------- keys.c */
enum { TTL_DIGITS_MAX = 12 }; /* a TTL in seconds with this many digits cannot overflow */

/* Return the value of an EX or PX option in milliseconds, or 0 for anything else. */
static inline long long parse_ttl(const Arg *name, const Arg *number)
{
    long long units;
    int unit_ms = arg_equals(name, "EX") ? 1000 : arg_equals(name, "PX") ? 1 : 0;
    return parse_integer(number->at, number->size, TTL_DIGITS_MAX, &units) && units > 0 ? units * unit_ms : 0;
}

/* ---------------------------------------------------------------- lists.c */
enum { WALK_MAX = 2048 }; /* the most elements that one reply may iterate over */

/* Parse a Redis range (inclusive, negative from the end). clip_range() makes it half-open; empty if start >= stop. */
int read_range(const Call *call, long long *start, long long *stop);

void clip_range(long long *start, long long *stop, Py_ssize_t length);

/* ---------------------------------------------------------------- zsets.c */
/* Parse a number in plain decimal notation: [-]digits[.digits] */
int plain_decimal(const Arg *word, double *number);
