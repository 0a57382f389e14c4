#include "commands.h"

enum {
    NAME_BYTES_MAX = 9,
    NAMES = 256, /* buckets of the lookup table; a power of two */
};

const Command COMMANDS[] = {
    {"GET", 2, 2, 0, get},
    {"SET", 3, 7, 1, set},
    {"SETNX", 3, 3, 1, setnx, 1},
    {"SETEX", 4, 4, 1, setex},
    {"PSETEX", 4, 4, 1, psetex},
    {"GETDEL", 2, 2, 1, getdel},
    {"GETEX", 2, 4, 1, getex, 1},
    {"MGET", 2, ARGS_MAX, 0, mget},
    {"MSET", 3, ARGS_MAX, 1, mset},
    {"APPEND", 3, 3, 1, append},
    {"STRLEN", 2, 2, 0, strlen_},
    {"INCR", 2, 2, 1, incr, 1},
    {"DECR", 2, 2, 1, decr, 1},
    {"INCRBY", 3, 3, 1, incrby, 1},
    {"DECRBY", 3, 3, 1, decrby, 1},
    {"EXISTS", 2, ARGS_MAX, 0, exists},
    {"DEL", 2, ARGS_MAX, 1, del},
    {"UNLINK", 2, ARGS_MAX, 1, del},
    {"TYPE", 2, 2, 0, type, 1},
    {"EXPIRE", 3, 3, 1, expire, 1},
    {"PEXPIRE", 3, 3, 1, pexpire, 1},
    {"TTL", 2, 2, 0, ttl},
    {"PTTL", 2, 2, 0, pttl},
    {"PERSIST", 2, 2, 1, persist, 1},
    {"HSET", 4, ARGS_MAX, 1, hset},
    {"HMSET", 4, ARGS_MAX, 1, hmset},
    {"HGET", 3, 3, 0, hget},
    {"HMGET", 3, ARGS_MAX, 0, hmget},
    {"HGETALL", 2, 2, 0, hgetall},
    {"HKEYS", 2, 2, 0, hkeys},
    {"HVALS", 2, 2, 0, hvals},
    {"HLEN", 2, 2, 0, hlen},
    {"HEXISTS", 3, 3, 0, hexists},
    {"HINCRBY", 4, 4, 1, hincrby, 1},
    {"HDEL", 3, ARGS_MAX, 1, hdel},
    {"LPUSH", 3, ARGS_MAX, 1, lpush},
    {"RPUSH", 3, ARGS_MAX, 1, rpush},
    {"LPOP", 2, 2, 1, lpop},
    {"RPOP", 2, 2, 1, rpop},
    {"LLEN", 2, 2, 0, llen},
    {"LRANGE", 4, 4, 0, lrange},
    {"SADD", 3, ARGS_MAX, 1, sadd},
    {"SREM", 3, ARGS_MAX, 1, srem},
    {"SISMEMBER", 3, 3, 0, sismember},
    {"SMEMBERS", 2, 2, 0, smembers},
    {"SCARD", 2, 2, 0, scard},
    {"SPOP", 2, 2, 1, spop},
    {"ZADD", 4, ARGS_MAX, 1, zadd},
    {"ZINCRBY", 4, 4, 1, zincrby, 1},
    {"ZREM", 3, ARGS_MAX, 1, zrem},
    {"ZSCORE", 3, 3, 0, zscore},
    {"ZCARD", 2, 2, 0, zcard},
    {"ZRANGE", 4, 5, 0, zrange},
    {"ZREVRANGE", 4, 5, 0, zrevrange},
    {"ZPOPMIN", 2, 2, 1, zpopmin},
    {"XADD", 5, ARGS_MAX, 1, xadd, 1},
    {"TS.ADD", 4, 4, 1, ts_add, 1},
};
_Static_assert(sizeof COMMANDS / sizeof COMMANDS[0] == COMMAND_COUNT, "COMMAND_COUNT must match the table");

PyObject *command_names[COMMAND_COUNT];
static uint8_t buckets[NAMES];  /* 1 + index of a command, or 0 if free */

static inline unsigned bucket_of(const char *name, Py_ssize_t size)
{
    unsigned first = name[0] & ~0x20, second = name[1] & ~0x20, last = name[size - 1] & ~0x20;
    return (unsigned)(first * 31 + second * 7 + last * 3 + size) & (NAMES - 1);
}

inline const Command *command_of(const Arg *name)
{
    if (name->size < 3 || name->size > NAME_BYTES_MAX)
        return NULL;
    for (unsigned place = bucket_of(name->at, name->size); buckets[place]; place = (place + 1) & (NAMES - 1)) {
        const Command *found = &COMMANDS[buckets[place] - 1];
        if (arg_equals(name, found->name))
            return found;
    }
    return NULL;
}

inline const Command *read_command(const char **at, const char *end, Py_ssize_t arg_bytes_max, Arg *argv, int *count)
{
    const char *p = *at;
    const Command *command;
    *count = (int)read_number(&p, end, '*', ARGS_MAX);
    if (*count < 2 || !read_arg(&p, end, arg_bytes_max, &argv[0]))
        return NULL;
    command = command_of(&argv[0]);
    if (!command || *count < command->argc_min || *count > command->argc_max)
        return NULL;
    for (int i = 1; i < *count; i++)
        if (!read_arg(&p, end, arg_bytes_max, &argv[i]))
            return NULL;
    *at = p;
    return command;
}

int commands_init(void)
{
    for (int i = 0; i < COMMAND_COUNT; i++) {
        Py_ssize_t size = (Py_ssize_t)strlen(COMMANDS[i].name);
        unsigned place = bucket_of(COMMANDS[i].name, size);
        while (buckets[place])
            place = (place + 1) & (NAMES - 1);
        buckets[place] = (uint8_t)(i + 1);
        if (!(command_names[i] = PyBytes_FromStringAndSize(COMMANDS[i].name, size)))
            return 0;
    }
    return 1;
}
