/* Takes encoded replies apart again, as plain.py defines, and encodes common ones, as protocol/encoder.py does. */
#pragma once

#include "resp.h"

/* Consume the line at *at. Return its type marker and set `text` to the rest, or return 0 if there is no whole line. */
char read_line(const char **at, const char *end, Arg *text);

/* Consume `count` RESP2 or RESP3 replies. Return false if there are fewer. */
int skip_replies(const char **at, const char *end, long long count);
