/* database_parts(), which is Database._fast_path_args for a database that has its tables. In Python, collecting these
 * attributes costs more than running a command. */
#include "attributes.h"
#include "module.h"
#include "run.h"
#include "savepoints.h"

enum { BUCKETS, ORDER, DIRTY, KEYSPACE, WATCHED, ON_CHANGE, COLLECTIONS, AWAITED, LEDGER, HASHES, FILTER, BASE, OF_DATABASE };
enum { NOW_MS, SLOT_STATES, SAVEPOINT, PLACEMENT, OF_KEYSPACE };
enum { ARG_DATABASE, ARG_CHANGED_KEYS, ARG_SLOT_STATES, ARG_WRITES, ARG_ROOM, ARG_COUNT };

static Attribute of_database[OF_DATABASE] = {
    {.name = "_buckets"},    {.name = "_by_deadline"}, {.name = "_dirty"}, {.name = "_keyspace"},        {.name = "watched"},    {.name = "on_change"},
    {.name = "collections"}, {.name = "awaited"},      {.name = "ledger"}, {.name = "_expiring_hashes"}, {.name = "key_filter"}, {.name = "_base"},
};
static Attribute of_keyspace[OF_KEYSPACE] = {{.name = "now_ms"}, {.name = "slot_states"}, {.name = "savepoint"}, {.name = "placement"}};
static Attribute rules_of_placement = {.name = "rules"};

/* Return false on an exception. */
static inline int borrow_all(Attribute *attributes, PyObject *object, PyObject **values, int count)
{
    for (int i = 0; i < count; i++) {
        PyObject **place = attribute_in(object, &attributes[i]);
        if (!place)
            return 0;
        values[i] = *place;
    }
    return 1;
}

/* Fill in the parts that take a call, in place of their owners. Return false on an exception. */
static int finish_parts(PyObject **parts, PyObject *database)
{
    PyObject *savepoint = parts[PART_SAVEPOINT];
    if (!(parts[PART_EVENTUAL] = PyObject_GetAttr(database, name_eventual)))
        return 0;
    if (PyObject_IsTrue(parts[PART_PLACED])) /* without rules, it is the empty tuple already */
        Py_SETREF(parts[PART_PLACED], PyObject_GetAttr(database, name_placed));
    if (!parts[PART_PLACED])
        return 0;
    if (parts[PART_FILTERED] != Py_None)
        Py_SETREF(parts[PART_FILTERED], PyObject_GetAttr(parts[PART_FILTERED], name_prefixes));
    if (parts[PART_FILTERED] && savepoint != Py_None && PyObject_TypeCheck(savepoint, &SavepointType))
        Py_SETREF(parts[PART_SAVEPOINT], pair_or_null(Py_NewRef(savepoint), Savepoint_keys_of((Savepoint *)savepoint, database)));
    return parts[PART_FILTERED] && parts[PART_SAVEPOINT];
}

PyObject *database_parts(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    PyObject *db[OF_DATABASE], *keyspace[OF_KEYSPACE], **parts;
    PyObject *result = has_arguments(nargs, ARG_COUNT, ARG_COUNT) ? PyTuple_New(PARTS) : NULL;
    int reports;
    if (!result || !borrow_all(of_database, args[ARG_DATABASE], db, OF_DATABASE) ||
        !borrow_all(of_keyspace, db[KEYSPACE], keyspace, OF_KEYSPACE) || !is_slot_list(db[BUCKETS])) {
        Py_XDECREF(result);
        return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
    }
    reports = db[WATCHED] != Py_None || db[ON_CHANGE] != Py_None || db[COLLECTIONS] != Py_None;
    parts = PySequence_Fast_ITEMS(result);
    parts[PART_SLOTS] = Py_NewRef(db[BUCKETS]);
    parts[PART_ORDER] = Py_NewRef(db[ORDER]);
    parts[PART_CHANGED] = Py_NewRef(args[ARG_WRITES] == Py_True ? db[DIRTY] : Py_None);
    parts[PART_CHANGED_KEYS] = Py_NewRef(reports ? args[ARG_CHANGED_KEYS] : Py_None);
    parts[PART_NOW_MS] = Py_NewRef(keyspace[NOW_MS]);
    parts[PART_ROOM] = Py_NewRef(args[ARG_ROOM]);
    parts[PART_AWAITED] = Py_NewRef(db[AWAITED]);
    parts[PART_LEDGER] = Py_NewRef(db[LEDGER]);
    parts[PART_SLOT_STATES] = Py_NewRef(args[ARG_SLOT_STATES] == Py_None ? keyspace[SLOT_STATES] : args[ARG_SLOT_STATES]);
    parts[PART_EXPIRING_HASHES] = Py_NewRef(db[HASHES]);
    parts[PART_FILTERED] = Py_NewRef(db[FILTER]);
    parts[PART_BASE] = Py_NewRef(db[BASE]);
    parts[PART_SAVEPOINT] = Py_NewRef(keyspace[SAVEPOINT]);
    parts[PART_PLACED] = get_attribute(keyspace[PLACEMENT], &rules_of_placement);
    if (!parts[PART_PLACED] || !finish_parts(parts, args[ARG_DATABASE]))
        Py_CLEAR(result);
    return result;
}
