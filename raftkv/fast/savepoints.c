#include "savepoints.h"
#include "cold.h"
#include "containers/containers.h"
#include "run.h"

enum { LONG_STRING_BYTES = 16 * 1024 }; /* as in undoing.py */

static inline PyObject *part(const Run *run, int number) { return PyTuple_GET_ITEM(run->savepoint, number); }

/* Return a new reference to (database, key), or NULL on an exception. */
static PyObject *ref_of(const Run *run, const Key *key)
{
    Element name = key->name;
    return pair_or_null(Py_NewRef(part(run, SAVED_DATABASE)),
                        name.object ? Py_NewRef(name.object) : PyBytes_FromStringAndSize(name.at, name.size));
}

/* Return the record's value if a command can edit it in place, and NULL otherwise. */
static inline PyObject *container_of(const Record *record)
{
    return record && !is_string_value(record_value(record)) && !cold_value_of(record) ? record_object(record) : NULL;
}

/* Give a key its before-image, unless it has one. Return 1 if it is new, 0 if not, and -1 on an exception. */
static int save_image(const Run *run, PyObject *ref, const Record *record)
{
    PyObject *value = Py_None, *image;
    long long at_ms = record ? record_deadline(record) : 0;
    int found = PyDict_Contains(part(run, SAVED_IMAGES), ref);
    if (found)
        return found < 0 ? -1 : 0;
    if (record && !(value = record_object(record)))
        value = PyBytes_FromStringAndSize(record_value(record).at, record_value(record).size);
    else
        Py_INCREF(value);
    image = pair_or_null(value, at_ms ? PyLong_FromLongLong(at_ms) : Py_NewRef(Py_None));
    found = image ? PyDict_SetItem(part(run, SAVED_IMAGES), ref, image) : -1;
    Py_XDECREF(image);
    return found < 0 ? -1 : 1;
}

static int add_unsaved(const Run *run, PyObject *container)
{
    PyObject *id = PyLong_FromVoidPtr(container);
    int added = id && !PyDict_SetItem(part(run, SAVED_UNSAVED), id, container);
    Py_XDECREF(id);
    return added;
}

/* Append an item to the list in an attribute of the savepoint. Return false on an exception. */
static int append_to(const Run *run, PyObject *name, PyObject *item)
{
    PyObject *list = borrow_attr(part(run, SAVED_SAVEPOINT), name);
    return list && !PyList_Append(list, item);
}

/* Savepoint.save_value(). `is_new` says that the container has just become a before-image. */
static int save_container(const Run *run, PyObject *container, int is_new)
{
    PyObject *result;
    int saved;
    if (is_new && is_container(container)) { /* the common case needs no Python code */
        result = PyObject_CallMethodOneArg(container, name_save, part(run, SAVED_LOG));
        saved = result && (result != Py_True || append_to(run, name_logging, container));
    } else if (is_new ? add_unsaved(run, container) : PyDict_GET_SIZE(part(run, SAVED_UNSAVED))) {
        result = PyObject_CallMethodOneArg(part(run, SAVED_SAVEPOINT), name_save_value, container);
        saved = result != NULL;
    } else {
        return !is_new;
    }
    Py_XDECREF(result);
    return saved;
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
    const Record *record = keys_record(table_of_key(run, key), key);
    PyObject *container = container_of(record), *ref;
    int is_new;
    if (record && !replaces_value(command) && is_string_value(record_value(record)) && record_value(record).size > LONG_STRING_BYTES)
        return FALLBACK;
    if (!(ref = ref_of(run, key)))
        return FAILED;
    is_new = save_image(run, ref, record);
    Py_DECREF(ref);
    if (is_new < 0)
        return FAILED;
    if (container && edits_value(command))
        return save_container(run, container, is_new) ? DONE : FAILED;
    return !container || !is_new || add_unsaved(run, container) ? DONE : FAILED;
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
    PyObject *ref = ref_of(run, key), *container = container_of(row->record), *positions, *position;
    int is_new = ref ? save_image(run, ref, row->record) : -1;
    int saved = is_new >= 0 && (!is_new || !container || add_unsaved(run, container));
    if (saved && PyTuple_GET_ITEM(PyDict_GetItem(part(run, SAVED_IMAGES), ref), 0) != Py_None) {
        positions = borrow_attr(part(run, SAVED_SAVEPOINT), name_positions);
        if (!(saved = positions != NULL) || PyDict_Contains(positions, ref)) {
            Py_DECREF(ref);
            return saved;
        }
        position = PyLong_FromUnsignedLong(keys_position(table, row));
        if ((saved = position && append_to(run, name_held, (PyObject *)table))) {
            keys_hold(table);
            saved = !PyDict_SetItem(positions, ref, position);
        }
        Py_XDECREF(position);
    }
    Py_XDECREF(ref);
    return saved;
}
