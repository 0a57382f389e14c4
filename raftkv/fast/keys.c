/* Commands on keys of any type and on their TTLs; see handlers.h. */
#include "containers/containers.h"
#include "handlers.h"

/* ---------------------------------------------------------------- existence */
Outcome exists(Run *run, const Call *call)
{
    int found = 0;
    for (int i = 1; i < call->count; i++) {
        const Key key = i == 1 ? call->key : key_of_arg(&call->argv[i]);
        const Record *record;
        if (peek(run, &key, &record) != DONE)
            return FALLBACK;
        found += record != NULL;
    }
    return reply_number(run, found);
}

Outcome del(Run *run, const Call *call)
{
    int found = 0;
    for (int i = 1; i < call->count; i++) {
        Key key = key_of_arg(&call->argv[i]);
        const Record *record;
        /* An expired key is removed but not counted. Never fall back here: earlier keys may already be deleted. */
        Outcome outcome = peek(run, &key, &record);
        if (!record)
            continue;
        found += outcome == DONE;
        outcome = key_open(run, &key) ? drop(run, &key) : FAILED;
        key_close(&key);
        if (outcome != DONE)
            return FAILED;
    }
    return reply_number(run, found);
}

Outcome type(Run *run, const Call *call)
{
    const Record *record;
    PyObject *value;
    if (peek(run, &call->key, &record) != DONE)
        return FALLBACK;
    if (!record || is_string_value(record_value(record)))
        return reply_text(run, record ? "+string\r\n" : "+none\r\n");
    if (!is_container(value = record_object(record)))
        return FALLBACK;
    return reply_text(run, is_type(value, &HashValueType)   ? "+hash\r\n"
                           : is_type(value, &ListValueType) ? "+list\r\n"
                           : is_type(value, &IndexedSetType)  ? "+set\r\n"
                                                       : "+zset\r\n");
}

/* ---------------------------------------------------------------- time to live */
static Outcome expire_in(Run *run, const Call *call, const char *unit)
{
    const Arg name = {unit, 2};
    PyObject *value;
    long long ttl_ms = parse_ttl(&name, &call->argv[2]);
    Outcome outcome = ttl_ms ? find(run, call, &value) : FALLBACK;
    if (outcome == DONE && value)
        outcome = set_deadline(run, &call->key, run->now_ms + ttl_ms);
    return outcome == DONE ? reply_number(run, value != NULL) : outcome;
}

Outcome expire(Run *run, const Call *call) { return expire_in(run, call, "EX"); }

Outcome pexpire(Run *run, const Call *call) { return expire_in(run, call, "PX"); }

static Outcome time_left(Run *run, const Call *call, int unit_ms)
{
    const Record *record;
    if (peek(run, &call->key, &record) != DONE)
        return FALLBACK;
    if (!record || !record->expires)
        return reply_number(run, record ? -1 : -2);
    return reply_number(run, (long long)(((unsigned long long)record_deadline(record) - run->now_ms + unit_ms / 2) / unit_ms));
}

Outcome ttl(Run *run, const Call *call) { return time_left(run, call, 1000); }

Outcome pttl(Run *run, const Call *call) { return time_left(run, call, 1); }

Outcome persist(Run *run, const Call *call)
{
    const Record *record;
    Outcome outcome = find_record(run, &call->key, &record);
    int expires = outcome == DONE && record && record->expires;
    if (expires)
        outcome = set_deadline(run, &call->key, 0);
    return outcome == DONE ? reply_number(run, expires) : outcome;
}
