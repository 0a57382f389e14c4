/* The functions and types that only Python uses. _fast.c puts them into the module. */
#pragma once

#include "objects.h"

typedef PyObject *Function(PyObject *module, PyObject *args); /* METH_O or METH_VARARGS */
typedef PyObject *FastFunction(PyObject *module, PyObject *const *args, Py_ssize_t nargs);
typedef PyObject *KeywordFunction(PyObject *module, PyObject *const *args, Py_ssize_t nargs, PyObject *keywords);

Function count_bits, combine_bits;                        /* bitmaps.c */
Function holds_cold_values;                               /* cold.c */
Function pack_parts, unpack_parts;                        /* columns.c */
Function adopt_json, copy_json, release_json;             /* containers/json_trees.c */
Function set_lazy_queue;                                  /* containers/lazy_free.c */
Function select_members;                                  /* containers/membership.c */
Function pack_container, split_container;                 /* containers/packing.c */
FastFunction raise_registers;                             /* containers/registers.c */
Function count_registers;                                 /* containers/registers.c */
Function use_slabs;                                       /* containers/slabs.c */
Function count_rows_below;                                /* containers/sorted_rows.c */
Function gather_tuples;                                   /* containers/tuples.c */
Function unpack_container;                                /* containers/unpacking.c */
Function capture_strings, apply_strings;                  /* eventual.c */
FastFunction find_cold;                                   /* find_cold.c */
FastFunction read_frames;                                 /* frames.c */
FastFunction interleave;                                  /* geo.c */
Function decode_score, members_near;                      /* geo.c */
FastFunction read_groups;                                 /* groups.c */
Function key_frames, deadline_frames;                     /* key_frames.c */
Function load_keys, load_deadlines;                       /* key_frames.c */
Function key_slot;                                        /* key_table_type.c */
FastFunction weigh_key;                                   /* key_table_type.c */
Function weigh;                                           /* ledger.c */
Function decode_listpack, append_stream_node;             /* listpack_reader.c */
Function stream_node;                                     /* listpacks.c */
KeywordFunction parse_decimal;                            /* numbers.c */
FastFunction parse;                                       /* parse.c */
FastFunction database_parts;                              /* parts.c */
FastFunction key_has_prefix;                              /* prefixes.c */
Function split_by_shard, describe_commands;               /* proxy.c */
Function merge_replies, advance_replies;                  /* proxy.c */
Function encode_rdb_items, decode_rdb_elements, expand_lzf; /* rdb.c */
Function split_replies, decode_scalars, total_length;     /* replies.c */
Function encode_parts;                                    /* replies.c */
Function measure_payload;                                 /* replies.c */
FastFunction encode_reply;                                /* replies.c */
FastFunction run, run_each, run_sessions, delete_keys;    /* run.c */
FastFunction scan, scan_groups;                           /* scan.c */
Function seal_entries, unseal_entries, read_short_stream; /* sealed_blocks.c */
Function sum_counters;                                    /* counters.c */
Function register_of;                                     /* sketches.c */
FastFunction raise_sketch;                                /* sketches.c */
Function read_sockets, write_replies;                     /* sockets.c */
Function sort_strings;                                    /* sorting.c */
Function read_stream_range, describe_pending;             /* stream_ranges.c */
Function store_entries, load_entries;                     /* stored_blocks.c */
Function murmur;                                          /* values.c */
FastFunction prefix_commands;                             /* scripting/native/accelerator.c */
Function replace_unpack;                                  /* scripting/native/accelerator.c */
Function bind_lua;                                        /* scripting/native/lua_api.c */

extern PyTypeObject GarbageType;                          /* containers/lazy_free.c */
extern PyTypeObject PiecesType;                           /* containers/packing.c */
extern PyTypeObject ContainerBuilderType;                 /* containers/unpacking.c */
extern PyTypeObject KeyFramesType;                        /* key_frames.c */
extern PyTypeObject KeyIteratorType;                      /* key_table_type.c */
extern PyTypeObject ClientSocketType;                     /* sockets.c */
extern PyTypeObject AcceleratorType;                      /* scripting/native/accelerator.c */
