/* The module raftkv.fast._fast, which is built from every .c file under raftkv/. __init__.py describes each function,
 * and plain.py has the Python equivalents.
 *
 * A bug in C crashes the process instead of halting it with a reason, and may do so on all replicas at the same entry.
 * Therefore: no unbounded recursion, a bounds check before every read, no allocation sized by a number that a client
 * chose, and anything uncommon is left untouched for Python.
 *
 * A header declares only what other files use. `inline` in a .c file lets link-time optimization inline a hot function
 * into other files. */
#include "cold.h"
#include "commands.h"
#include "containers/containers.h"
#include "containers/iteration.h"
#include "module.h"
#include "permits.h"
#include "savepoints.h"

static PyMethodDef FUNCTIONS[] = {
    METHOD("parse", parse, METH_FASTCALL),
    METHOD("parse_decimal", parse_decimal, METH_FASTCALL | METH_KEYWORDS),
    METHOD("scan", scan, METH_FASTCALL),
    METHOD("scan_groups", scan_groups, METH_FASTCALL),
    METHOD("split_replies", split_replies, METH_VARARGS),
    METHOD("split_by_shard", split_by_shard, METH_VARARGS),
    METHOD("describe_commands", describe_commands, METH_VARARGS),
    METHOD("merge_replies", merge_replies, METH_VARARGS),
    METHOD("advance_replies", advance_replies, METH_VARARGS),
    METHOD("encode_reply", encode_reply, METH_FASTCALL),
    METHOD("encode_parts", encode_parts, METH_VARARGS),
    METHOD("measure_payload", measure_payload, METH_VARARGS),
    METHOD("decode_scalars", decode_scalars, METH_O),
    METHOD("total_length", total_length, METH_O),
    METHOD("database_parts", database_parts, METH_FASTCALL),
    METHOD("run", run, METH_FASTCALL),
    METHOD("run_each", run_each, METH_FASTCALL),
    METHOD("run_sessions", run_sessions, METH_FASTCALL),
    METHOD("read_groups", read_groups, METH_FASTCALL),
    METHOD("delete_keys", delete_keys, METH_FASTCALL),
    METHOD("has_prefix", key_has_prefix, METH_FASTCALL),
    METHOD("find_cold", find_cold, METH_FASTCALL),
    METHOD("holds_cold_values", holds_cold_values, METH_O),
    METHOD("pack_container", pack_container, METH_O),
    METHOD("split_container", split_container, METH_O),
    METHOD("unpack_container", unpack_container, METH_VARARGS),
    METHOD("deadline_frames", deadline_frames, METH_VARARGS),
    METHOD("key_frames", key_frames, METH_VARARGS),
    METHOD("load_deadlines", load_deadlines, METH_VARARGS),
    METHOD("load_keys", load_keys, METH_VARARGS),
    METHOD("pack_parts", pack_parts, METH_O),
    METHOD("unpack_parts", unpack_parts, METH_O),
    METHOD("store_entries", store_entries, METH_O),
    METHOD("load_entries", load_entries, METH_O),
    METHOD("set_lazy_queue", set_lazy_queue, METH_O),
    METHOD("use_slabs", use_slabs, METH_O),
    METHOD("key_slot", key_slot, METH_O),
    METHOD("weigh_key", weigh_key, METH_FASTCALL),
    METHOD("weigh", weigh, METH_O),
    METHOD("capture_strings", capture_strings, METH_VARARGS),
    METHOD("apply_strings", apply_strings, METH_VARARGS),
    METHOD("stream_node", stream_node, METH_O),
    METHOD("count_bits", count_bits, METH_VARARGS),
    METHOD("combine_bits", combine_bits, METH_VARARGS),
    METHOD("encode_rdb_items", encode_rdb_items, METH_VARARGS),
    METHOD("decode_rdb_elements", decode_rdb_elements, METH_VARARGS),
    METHOD("expand_lzf", expand_lzf, METH_VARARGS),
    METHOD("decode_listpack", decode_listpack, METH_VARARGS),
    METHOD("append_stream_node", append_stream_node, METH_VARARGS),
    METHOD("read_stream_range", read_stream_range, METH_VARARGS),
    METHOD("describe_pending", describe_pending, METH_VARARGS),
    METHOD("read_short_stream", read_short_stream, METH_O),
    METHOD("seal_entries", seal_entries, METH_VARARGS),
    METHOD("unseal_entries", unseal_entries, METH_VARARGS),
    METHOD("read_sockets", read_sockets, METH_VARARGS),
    METHOD("write_replies", write_replies, METH_VARARGS),
    METHOD("read_frames", read_frames, METH_FASTCALL),
    METHOD("murmur", murmur, METH_VARARGS),
    METHOD("register_of", register_of, METH_O),
    METHOD("sum_counters", sum_counters, METH_VARARGS),
    METHOD("raise_sketch", raise_sketch, METH_FASTCALL),
    METHOD("interleave", interleave, METH_FASTCALL),
    METHOD("members_near", members_near, METH_VARARGS),
    METHOD("decode_score", decode_score, METH_O),
    METHOD("adopt_json", adopt_json, METH_VARARGS),
    METHOD("copy_json", copy_json, METH_O),
    METHOD("select_members", select_members, METH_VARARGS),
    METHOD("sort_strings", sort_strings, METH_VARARGS),
    METHOD("count_registers", count_registers, METH_O),
    METHOD("count_rows_below", count_rows_below, METH_VARARGS),
    METHOD("gather_tuples", gather_tuples, METH_VARARGS),
    METHOD("raise_registers", raise_registers, METH_FASTCALL),
    METHOD("release_json", release_json, METH_VARARGS),
    METHOD("bind_lua", bind_lua, METH_O),
    METHOD("replace_unpack", replace_unpack, METH_O),
    METHOD("prefix_commands", prefix_commands, METH_FASTCALL),
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef MODULE = {PyModuleDef_HEAD_INIT, "_fast", NULL, -1, FUNCTIONS, NULL, NULL, NULL, NULL};

#define DEFINE_NAME(variable, text) PyObject *variable;
INTERNED_NAMES(DEFINE_NAME)

/* Fill the tables and create the Python objects that the other files need. Return false on an exception. */
static int constants_init(void)
{
    hashing_init();
    crc32_init();
#define INTERN(variable, text) &&(variable = PyUnicode_InternFromString(text))
    return commands_init() && iteration_init() && journal_init() && (name_ping = PyBytes_FromString("PING")) INTERNED_NAMES(INTERN);
}

PyMODINIT_FUNC PyInit__fast(void)
{
    PyTypeObject *const types[] = {
        &AcceleratorType, &ClientSocketType, &ColdTotalsType, &ColdValueType, &ExpiryIndexType, &HashValueType,
        &IndexedSetType,  &KeyTableType,     &LedgerType,     &ListValueType, &SavepointType,   &ScoresType,
        &ZSetType,        &ContainerBuilderType,
    };
    PyObject *module;
    if (!constants_init() || PyType_Ready(&GarbageType) || PyType_Ready(&KeyIteratorType) || PyType_Ready(&KeyFramesType) || PyType_Ready(&PiecesType))
        return NULL;
    module = PyModule_Create(&MODULE);
    for (size_t i = 0; module && i < sizeof types / sizeof types[0]; i++)
        if (PyModule_AddType(module, types[i]))
            Py_CLEAR(module);
    return module;
}
