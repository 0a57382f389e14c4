/* Decodes the most common groups of a log entry; raftkv/machine/batch.py defines the format. */
#pragma once

#include "objects.h"

enum { GROUP_PLAIN = 0, GROUP_TXN = 1, GROUP_RUN = 3, GROUP_WATCH = 4, GROUP_WAITING = 9, GROUP_ORDER = 10 };

enum { FIELD_KIND, FIELD_DATABASE, FIELD_COMMANDS, FIELD_DATA, FIELD_WATCHES, FIELD_RUN, FIELD_NUMBERS, GROUP_FIELDS };
enum {
    GROUP_HEAD_BYTES = 10, /* kind, database, commands, bytes */
    WATCH_COUNT_BYTES = 2,
    SESSION_ID_BYTES = 16,
    RUN_HEAD_BYTES = SESSION_ID_BYTES + 17, /* session, sequence, acknowledged, inner kind */
    COMMAND_BYTES_MIN = 10,
};
