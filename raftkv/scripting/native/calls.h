/* redis.call on the fast path: from Lua values to the commands of raftkv/fast/, or to their handlers in Python, and
 * from the replies to Lua values.
 *
 * EngineV6._priced defines the values that a call returns, and its price. */
#pragma once

#include "../../fast/commands.h"
#include "buffer.h"
#include "lua_api.h"
#include "numbers.h"

enum { TAG_OK = 1, TAG_ERROR, TAG_ROW, TAG_ENDED, TAG_CHARGE, TAG_LIST }; /* as in values.py */
enum { ROW_MAX = 100, TABLE_ITEMS = 10, STRING_ITEMS = 2, NIL_ITEMS = 6 }; /* as to_lua and measure in values.py */

typedef struct {
    int is_allowed, takes_space;
    long steps, steps_per_arg, steps_per_item, steps_per_change; /* the command's script_cost; see FastCosts */
} Price;

typedef struct {
    PyObject *open;   /* returns the database; borrowed for one run, and NULL while all commands are left to Python */
    PyObject *handle; /* runs a command in Python; borrowed for one run */
    PyObject *opened; /* what `open` returned, or NULL if Python may have changed the database since */
    Run run;
    Py_ssize_t grown; /* the bytes to add to the meter, when the database is detached */
    Py_ssize_t room;  /* RequestMemory.room, which is written back then too */
    uint32_t write_hash; /* Keyspace.write_hash, likewise, if has_written is set */
    int has_written;
    Price prices[COMMAND_COUNT];
    Buffer journal; /* for a restart: each reply, followed by its command's script_cost as an integer reply */
    size_t journaled, journal_max;
} Calls;

/* Report the changes to the database, before Python uses it again. Return false on an exception. */
int detach(Calls *calls);

typedef struct {
    const Command *command;
    Call call;
    Arg argv[ARGS_MAX];
    char numbers[ARGS_MAX][NUMBER_BYTES];
    Py_ssize_t bytes; /* of all arguments */
    double steps;     /* the price without the reply; it includes the script_cost once the command has run */
} Request;

/* Read the arguments of redis.call. Return false if the call needs the general path. */
int read_request(lua_State *L, Request *request);

/* Run a command and leave its reply in calls->run. A write to a key of the key filter falls back, and so does whatever
 * the user's permit does not cover. Needs the GIL. */
Outcome execute(Calls *calls, Request *request, Buffer *scratch);

/* Run a command with its handler, and leave its reply in `out`. FALLBACK means that the command has run, but that
 * EngineV6._last_reply must convert its reply. Needs the GIL. */
Outcome call_handler(Calls *calls, Request *request, Buffer *out);

/* Push the price and the reply. The stack must have room for a row. */
void push_reply(lua_State *L, const char *at, double steps);
