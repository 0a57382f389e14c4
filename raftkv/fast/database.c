#include "database.h"
#include "savepoints.h"

/* ---------------------------------------------------------------- change */
inline void note_container_changed(const Run *run, const Call *call)
{
    const Key *key = &call->key;
    const Record *record = run->ledger ? keys_record(table_of_key(run, key), key) : NULL;
    note_changed(run, key);
    if (record)
        ledger_changed(run->ledger, key->name.object, record_object(record));
}

/* Update the index after a key's deadline has changed. */
static inline Outcome move_deadline(const Run *run, const Key *key, long long before, long long after)
{
    if (before == after)
        return DONE;
    return (!before || expiry_discard(run->order, before, key->name)) && (!after || expiry_add(run->order, after, key->name))
               ? DONE
               : FAILED;
}

inline Outcome store(Run *run, const Key *key, Element value, long long at_ms)
{
    KeyTable *table = own_table(run->slots, run->base, key->slot);
    KeyRow *row = table ? keys_find(table, key) : NULL;
    long long before = row ? record_deadline(row->record) : 0, after = at_ms == KEEP_DEADLINE ? before : at_ms;
    if (!table || !keys_put(table, row, key, value, after))
        return FAILED;
    run->size_change += !row;
    note_changed(run, key);
    if (run->ledger)
        ledger_stored(run->ledger, key->name.object, value);
    return move_deadline(run, key, before, after);
}

Outcome set_deadline(const Run *run, const Key *key, long long at_ms)
{
    KeyTable *table = own_table(run->slots, run->base, key->slot);
    KeyRow *row = table ? keys_find(table, key) : NULL;
    long long before = row ? record_deadline(row->record) : 0;
    if (!row || !keys_put(table, row, key, record_value(row->record), at_ms))
        return FAILED;
    note_changed(run, key);
    return move_deadline(run, key, before, at_ms);
}

inline Outcome drop(Run *run, const Key *key)
{
    KeyTable *table = own_table(run->slots, run->base, key->slot);
    KeyRow *row = table ? keys_find(table, key) : NULL;
    long long before = row ? record_deadline(row->record) : 0;
    if (!row || (run->savepoint && !save_position(run, key, table, row)))
        return FAILED;
    keys_remove(table, row);
    run->size_change--;
    note_changed(run, key);
    if (run->ledger)
        ledger_forget(run->ledger, key->name.object);
    return move_deadline(run, key, before, 0);
}

inline Outcome lookup_or_create(Run *run, const Call *call, void *type, PyObject **value)
{
    Outcome outcome = lookup_typed(run, call, type, value);
    if (outcome == DONE && !*value) {
        *value = PyObject_CallNoArgs(type);
        outcome = *value ? store(run, &call->key, value_of_object(*value), 0) : FAILED;
        Py_XDECREF(*value); /* the record holds a reference */
    }
    return outcome;
}

/* ---------------------------------------------------------------- arguments and replies */
inline int arg_equals(const Arg *word, const char *upper)
{
    Py_ssize_t size = (Py_ssize_t)strlen(upper);
    if (word->size != size)
        return 0;
    for (Py_ssize_t i = 0; i < size; i++)
        if (word->at[i] != upper[i] && word->at[i] != (upper[i] | 0x20))
            return 0;
    return 1;
}

inline int parse_integer(const char *at, Py_ssize_t size, int digits, long long *number)
{
    int negative = size > 0 && at[0] == '-';
    long long found = 0;
    at += negative;
    size -= negative;
    if (size < 1 || size > digits || (at[0] == '0' && (size > 1 || negative)))
        return 0;
    for (; size; size--, at++) {
        if (*at < '0' || *at > '9')
            return 0;
        found = found * 10 + (*at - '0');
    }
    *number = negative ? -found : found;
    return 1;
}
