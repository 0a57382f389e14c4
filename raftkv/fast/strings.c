/* Commands on strings; see handlers.h. */
#include "containers/containers.h"
#include "handlers.h"

/* ---------------------------------------------------------------- read */
Outcome get(Run *run, const Call *call)
{
    Element value;
    Outcome outcome = lookup_string(run, call, &value);
    return outcome == DONE ? reply_string(run, value) : outcome;
}

Outcome mget(Run *run, const Call *call)
{
    if (!put_number(&run->replies, '*', call->count - 1))
        return FALLBACK;
    for (int i = 1; i < call->count; i++) {
        Key key = key_of_arg(&call->argv[i]);
        const Record *record;
        Element value;
        Outcome outcome = key_open(run, &key) ? find_record(run, &key, &record) : FAILED;
        key_close(&key);
        if (outcome != DONE)
            return outcome;
        value = record ? record_value(record) : (Element){0};
        if (record && !is_string_value(value) && !is_container(value.object))
            return FALLBACK; /* a rarer type, or the stub of a cold value */
        if (!(is_string_value(value) ? put_bulk_element(&run->replies, value) : put_nil(&run->replies)))
            return FALLBACK;
    }
    return DONE;
}

Outcome strlen_(Run *run, const Call *call)
{
    Element value;
    Outcome outcome = lookup_string(run, call, &value);
    return outcome == DONE ? reply_number(run, value.size) : outcome;
}

/* ---------------------------------------------------------------- store */
typedef enum { ALWAYS, NX, XX } Condition;

typedef struct {
    Condition condition;
    int get, keep_ttl;
    long long ttl_ms; /* 0: no TTL */
} Options;

/* Parse the options of SET. Return false for all that Python would refuse, and for some that it would accept. */
static int read_options(const Call *call, Options *options)
{
    for (int i = 3; i < call->count; i++) {
        const Arg *word = &call->argv[i];
        if (arg_equals(word, "NX") && options->condition != XX)
            options->condition = NX;
        else if (arg_equals(word, "XX") && options->condition != NX)
            options->condition = XX;
        else if (arg_equals(word, "GET"))
            options->get = 1;
        else if (arg_equals(word, "KEEPTTL") && !options->ttl_ms)
            options->keep_ttl = 1;
        else if (i + 1 == call->count || options->keep_ttl || options->ttl_ms ||
                 !(options->ttl_ms = parse_ttl(word, &call->argv[++i])))
            return 0;
    }
    return 1;
}

static inline Outcome store_arg(Run *run, const Call *call, const Arg *word, const Options *options)
{
    long long at_ms = options->keep_ttl ? KEEP_DEADLINE : options->ttl_ms ? run->now_ms + options->ttl_ms : 0;
    return store(run, &call->key, element_of_arg(word), at_ms);
}

Outcome set(Run *run, const Call *call)
{
    Options options = {0};
    if (!read_options(call, &options) || (options.condition == NX && run->eventual))
        return FALLBACK;
    if (options.condition || options.get || options.keep_ttl) {
        const Record *record;
        Outcome outcome = find_record(run, &call->key, &record);
        Element old = record && options.get ? record_value(record) : (Element){0};
        if (outcome != DONE || (old.object && !is_string_value(old)))
            return FALLBACK;
        if (options.condition == (record ? NX : XX))
            return reply_string(run, old);
        if (options.get)
            return reply_string(run, old) == DONE ? store_arg(run, call, &call->argv[2], &options) : FALLBACK;
    }
    return store_arg(run, call, &call->argv[2], &options) == DONE ? reply_text(run, "+OK\r\n") : FAILED;
}

Outcome setnx(Run *run, const Call *call)
{
    PyObject *old;
    Outcome outcome = find(run, call, &old);
    int fresh = !old;
    if (outcome == DONE && fresh)
        outcome = store(run, &call->key, element_of_arg(&call->argv[2]), 0);
    return outcome == DONE ? reply_number(run, fresh) : outcome;
}

static Outcome set_for(Run *run, const Call *call, const char *unit)
{
    const Arg name = {unit, 2};
    const Options options = {.ttl_ms = parse_ttl(&name, &call->argv[2])};
    if (!options.ttl_ms)
        return FALLBACK;
    return store_arg(run, call, &call->argv[3], &options) == DONE ? reply_text(run, "+OK\r\n") : FAILED;
}

Outcome setex(Run *run, const Call *call) { return set_for(run, call, "EX"); }

Outcome psetex(Run *run, const Call *call) { return set_for(run, call, "PX"); }

Outcome mset(Run *run, const Call *call)
{
    if (call->count % 2 == 0)
        return FALLBACK;
    for (int i = 1; i < call->count; i += 2) {
        Key key = key_of_arg(&call->argv[i]);
        Outcome outcome = key_open(run, &key) ? store(run, &key, element_of_arg(&call->argv[i + 1]), 0) : FAILED;
        key_close(&key);
        if (outcome != DONE)
            return outcome;
    }
    return reply_text(run, "+OK\r\n");
}

/* ---------------------------------------------------------------- read and change */
Outcome getdel(Run *run, const Call *call)
{
    Element value;
    Outcome outcome = lookup_string(run, call, &value);
    if (outcome == DONE)
        outcome = reply_string(run, value);
    return outcome == DONE && value.at ? drop(run, &call->key) : outcome;
}

Outcome getex(Run *run, const Call *call)
{
    Element value;
    long long ttl_ms = call->count == 4 ? parse_ttl(&call->argv[2], &call->argv[3]) : 0;
    int persist_key = call->count == 3 && arg_equals(&call->argv[2], "PERSIST");
    Outcome outcome = call->count == 2 || ttl_ms || persist_key ? lookup_string(run, call, &value) : FALLBACK;
    if (outcome == DONE)
        outcome = reply_string(run, value);
    if (outcome != DONE || !value.at)
        return outcome;
    if (ttl_ms)
        return set_deadline(run, &call->key, run->now_ms + ttl_ms);
    if (!persist_key || !keys_record(table_of_key(run, &call->key), &call->key)->expires)
        return DONE;
    return set_deadline(run, &call->key, 0);
}

Outcome append(Run *run, const Call *call)
{
    const Arg *tail = &call->argv[2];
    const Key *key = &call->key;
    Element old;
    PyObject *string;
    KeyTable *table;
    KeyRow *row;
    Outcome outcome = lookup_string(run, call, &old);
    /* An eventual database replicates the whole string, so a long one needs the memory budget. */
    if (outcome != DONE || old.size + tail->size > (run->eventual ? 1024 : STRING_BYTES_MAX))
        return FALLBACK;
    if (!old.at)
        return store(run, key, element_of_arg(tail), 0) == DONE ? reply_number(run, tail->size) : FAILED;
    if (!(table = own_table(run->slots, run->base, key->slot)))
        return FAILED;
    row = keys_find(table, key);
    if (!(string = writable_string(row->record, old.size + tail->size)))
        return FAILED;
    memcpy(PyBytes_AS_STRING(string) + old.size, tail->at, tail->size);
    if (!commit_string(table, row, key, string))
        return FAILED;
    note_changed(run, key);
    if (run->ledger)
        ledger_stored(run->ledger, key->name.object, record_value(row->record));
    return reply_number(run, old.size + tail->size);
}

/* ---------------------------------------------------------------- count */
/* Write the decimal text of a number into a buffer of LINE_MAX_BYTES. */
static inline Element text_of(char *buffer, long long number) { return (Element){buffer + 1, write_number(buffer, ' ', number) - 3, NULL}; }

static Outcome add(Run *run, const Call *call, long long increment)
{
    char text[LINE_MAX_BYTES];
    Element value;
    long long number = 0;
    if (lookup_string(run, call, &value) != DONE || (value.at && !parse_integer(value.at, value.size, DIGITS_MAX, &number)))
        return FALLBACK;
    number += increment; /* both have at most 18 digits */
    return store(run, &call->key, text_of(text, number), KEEP_DEADLINE) == DONE ? reply_number(run, number) : FAILED;
}

Outcome incr(Run *run, const Call *call) { return add(run, call, 1); }

Outcome decr(Run *run, const Call *call) { return add(run, call, -1); }

Outcome incrby(Run *run, const Call *call)
{
    long long increment;
    return number_in(&call->argv[2], &increment) ? add(run, call, increment) : FALLBACK;
}

Outcome decrby(Run *run, const Call *call)
{
    long long decrement;
    return number_in(&call->argv[2], &decrement) ? add(run, call, -decrement) : FALLBACK;
}
