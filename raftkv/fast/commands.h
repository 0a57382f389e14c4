/* The table of fast-path commands, and parsing of one command from bytes. */
#pragma once

#include "handlers.h"

typedef struct {
    const char *name;
    int argc_min, argc_max;
    int writes;
    Handler *run;
    int general_if_eventual; /* in an eventual database, the command must take the general path */
} Command;

enum { COMMAND_COUNT = 57 };

extern const Command COMMANDS[];
extern PyObject *command_names[COMMAND_COUNT]; /* as Python bytes objects */

/* Look up a command by name, ignoring case. Return NULL if it is not in the table. */
const Command *command_of(const Arg *name);

/* Parse one complete canonical fast-path command at *at. Return NULL for anything else. */
const Command *read_command(const char **at, const char *end, Py_ssize_t arg_bytes_max, Arg *argv, int *count);

/* Fill the lookup table. Return false if memory runs out. */
int commands_init(void);
