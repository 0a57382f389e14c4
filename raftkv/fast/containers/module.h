/* The part of raftkv.fast._fast that concerns containers: their types and copies, and functions on other values. */
#ifndef RAFTKV_CONTAINERS_MODULE_H
#define RAFTKV_CONTAINERS_MODULE_H

#include "containers.h"
#include "json_trees.h"
#include "list_type.h"
#include "registers.h"
#include "sorted_rows.h"
#include "table_types.h"

enum { COPY_BYTES_MAX = 16 * 1024 * 1024 }; /* as in plain_key_table.py */

/* Return a copy of a key or value, and take its size from `room`. Return the original if it does not fit, or if reading
 * it changes only its own reference count. */
static PyObject *detached(PyObject *value, size_t *room)
{
    const Table *table = is_table(value) ? (Table *)value : NULL;
    size_t size = PyBytes_CheckExact(value) ? (size_t)PyBytes_GET_SIZE(value) : is_container(value) ? container_memory(value) : SIZE_MAX;
    if (size > *room || (table && table->is_indexed && !table->had_references))
        return Py_NewRef(value);
    *room -= size;
    if (PyBytes_CheckExact(value))
        return PyBytes_FromStringAndSize(PyBytes_AS_STRING(value), size);
    return table ? copy_table(table, 1) : copy_list((List *)value, 1);
}

static PyMethodDef CONTAINER_FUNCTIONS[] = {
    METHOD("adopt_json", adopt_json, METH_VARARGS),
    METHOD("count_registers", count_registers, METH_O),
    METHOD("count_rows_below", count_rows_below, METH_VARARGS),
    METHOD("raise_registers", raise_registers, METH_FASTCALL),
    METHOD("release_json", release_json, METH_VARARGS),
    {NULL, NULL, 0, NULL},
};

/* Return false on an exception. */
static int add_container_types(PyObject *module)
{
    hash_type = &HashValueType;
    list_type = &ListValueType;
    set_type = &IndexedSetType;
    zset_type = &ZSetType;
    name_items = PyUnicode_InternFromString("items");
    return name_items && iteration_init() && !PyModule_AddType(module, hash_type) && !PyModule_AddType(module, list_type) &&
           !PyModule_AddType(module, set_type) && !PyModule_AddType(module, zset_type) && !PyModule_AddType(module, &ScoresType) &&
           !PyModule_AddFunctions(module, CONTAINER_FUNCTIONS);
}

#endif
