#include "savepoints.h"
#include "cold.h"
#include "containers/containers.h"
#include "run.h"
#include "streams.h"

enum { LONG_STRING_BYTES = 16 * 1024 }; /* as in undoing.py */
enum { SHORT_LOG_STEPS = 16 };          /* beyond this, a stream is saved once instead of at each XADD */

static inline PyObject *part(const Run *run, int number) { return PyTuple_GET_ITEM(run->savepoint, number); }

static inline KeyTable *images_of(const Run *run) { return (KeyTable *)PyTuple_GET_ITEM(part(run, SAVED_KEYS), 0); }

static inline KeyTable *positions_of(const Run *run) { return (KeyTable *)PyTuple_GET_ITEM(part(run, SAVED_KEYS), 1); }

static inline Savepoint *savepoint_of(const Run *run) { return (Savepoint *)part(run, SAVED_SAVEPOINT); }

int is_saved_keys(PyObject *keys)
{
    return PyTuple_CheckExact(keys) && PyTuple_GET_SIZE(keys) == 2 && Py_IS_TYPE(PyTuple_GET_ITEM(keys, 0), &KeyTableType) &&
           Py_IS_TYPE(PyTuple_GET_ITEM(keys, 1), &KeyTableType);
}

int is_savepoint(PyObject *parts)
{
    return PyTuple_CheckExact(parts) && PyTuple_GET_SIZE(parts) == SAVED_ITEMS &&
           PyObject_TypeCheck(PyTuple_GET_ITEM(parts, SAVED_SAVEPOINT), &SavepointType) && is_saved_keys(PyTuple_GET_ITEM(parts, SAVED_KEYS));
}

/* Return the record's value if a command can edit it in place, and NULL otherwise. */
static inline PyObject *container_of(const Record *record)
{
    return record && !is_string_value(record_value(record)) && !cold_value_of(record) ? record_object(record) : NULL;
}

/* Give a key its before-image, unless it has one. Return 1 if it is new, 0 if not, and -1 on an exception. */
static int save_image(KeyTable *images, const Key *key, Record *record)
{
    if (keys_find(images, key))
        return 0;
    if (!record)
        return keys_put(images, NULL, key, value_of_object(Py_None), 0) ? 1 : -1;
    return (record = record_share(record)) && keys_adopt(images, NULL, key->hash, record) ? 1 : -1;
}

static int add_unsaved(Savepoint *savepoint, PyObject *container)
{
    PyObject *id = PyLong_FromVoidPtr(container);
    int added = id && !PyDict_SetItem(savepoint->unsaved, id, container);
    Py_XDECREF(id);
    return added;
}

int save_unedited(Savepoint *savepoint, KeyTable *images, const Key *key, Record *record)
{
    PyObject *container = container_of(record);
    int is_new = save_image(images, key, record);
    return is_new >= 0 && (!is_new || !container || add_unsaved(savepoint, container));
}

/* Savepoint.save_value(). `is_new` says that the container has just become a before-image. */
static int save_container(Savepoint *savepoint, PyObject *container, int is_new)
{
    PyObject *result;
    int saved;
    if (is_new && is_container(container) && savepoint->outer == Py_None) { /* the common case needs no Python code */
        result = PyType_HasFeature(Py_TYPE(container), Py_TPFLAGS_HEAPTYPE) /* a subclass may override it */
                     ? PyObject_CallMethodOneArg(container, name_save, savepoint->log)
                     : container_save(container, savepoint->log);
        saved = result && (result != Py_True || !PyList_Append(savepoint->logging, container));
    } else if (is_new ? add_unsaved(savepoint, container) : PyDict_GET_SIZE(savepoint->unsaved)) {
        result = PyObject_CallMethodOneArg((PyObject *)savepoint, name_save_value, container);
        saved = result != NULL;
    } else {
        return !is_new;
    }
    Py_XDECREF(result);
    return saved;
}

/* Saving a stream and its groups costs several times as much as XADD. So it stays unsaved until any other edit. */
static int save_for_append(Savepoint *savepoint, KeyTable *images, const Key *key, Record *record)
{
    PyObject *stream = record_object(record), *id = save_unedited(savepoint, images, key, record) ? PyLong_FromVoidPtr(stream) : NULL;
    int is_unsaved = id ? PyDict_Contains(savepoint->unsaved, id) : -1;
    Py_XDECREF(id);
    return is_unsaved > 0 ? save_stream_end(stream, savepoint->log) : !is_unsaved;
}

static inline int replaces_value(const Command *command)
{
    return key_step(command) || command->run == set || command->run == setex || command->run == psetex;
}

static inline int edits_value(const Command *command)
{
    return !replaces_value(command) && command->run != expire && command->run != pexpire && command->run != persist;
}

static Outcome save_key(const Run *run, const Command *command, const Key *key)
{
    Record *record = keys_record(table_of_key(run, key), key);
    PyObject *container = container_of(record);
    int is_new;
    if (record && !replaces_value(command) && is_string_value(record_value(record)) && record_value(record).size > LONG_STRING_BYTES)
        return FALLBACK;
    if (!container || !edits_value(command))
        return save_unedited(savepoint_of(run), images_of(run), key, record) ? DONE : FAILED;
    if (command->run == xadd && savepoint_of(run)->outer == Py_None && PyList_GET_SIZE(savepoint_of(run)->log) < SHORT_LOG_STEPS &&
        is_stream(container))
        return save_for_append(savepoint_of(run), images_of(run), key, record) ? DONE : FAILED;
    is_new = save_image(images_of(run), key, record);
    return is_new >= 0 && save_container(savepoint_of(run), container, is_new) ? DONE : FAILED;
}

Outcome save_keys(const Run *run, const Command *command, const Call *call)
{
    int step = key_step(command);
    Outcome outcome = save_key(run, command, &call->key);
    for (int i = 1 + step; step && outcome == DONE && i < call->count; i += step) {
        Key key = key_of_arg(&call->argv[i]);
        outcome = save_key(run, command, &key);
    }
    return outcome;
}

int save_position(const Run *run, const Key *key, KeyTable *table, const KeyRow *row)
{
    if (!save_unedited(savepoint_of(run), images_of(run), key, row->record))
        return 0;
    if (record_object(keys_record(images_of(run), key)) == Py_None || keys_find(positions_of(run), key))
        return 1;
    if (PyList_Append(savepoint_of(run)->held, (PyObject *)table))
        return 0;
    keys_hold(table);
    return keys_put(positions_of(run), NULL, key, (Element){"", 0, NULL}, keys_position(table, row) + 1LL);
}
