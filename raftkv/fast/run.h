/* Runs the commands of commands.h on a database: for pipelines, rows, session requests and scripts. */
#pragma once

#include "commands.h"

/* The items of Database._fast_path_args. */
enum {
    PART_SLOTS,
    PART_ORDER,
    PART_CHANGED,
    PART_CHANGED_KEYS,
    PART_NOW_MS,
    PART_ROOM,
    PART_EVENTUAL,
    PART_AWAITED,
    PART_LEDGER,
    PART_SLOT_STATES,
    PART_EXPIRING_HASHES,
    PART_FILTERED,
    PART_BASE,
    PART_SAVEPOINT,
    PART_PLACED,
    PARTS,
};

/* Initialize `run` from the parts of a database. Return false, with an exception set, if they are something else. */
int read_parts(Run *run, int proto, PyObject *const *parts);

/* Return whether the fast path may run. An empty database has no tables, and deadlines must fit into 64 bits. */
static inline int usable(const Run *run)
{
    return PyList_GET_SIZE(run->slots) == SLOTS && run->now_ms <= NOW_MS_MAX;
}

/* Return the distance between the keys among a command's arguments, or 0 if it has only one key. */
static inline int key_step(const Command *command)
{
    return command->run == mset ? 2 : command->run == mget || command->run == del || command->run == exists;
}

/* Run a command whose key is set by key_of_arg(), and append its reply. */
Outcome run_command(Run *run, const Command *command, Call *call);
