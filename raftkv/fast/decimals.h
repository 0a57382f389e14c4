/* Formats doubles of ordinary size in integer arithmetic, which is exact and several times faster than printf().
 *
 * Each function writes no exponent, no trailing zeros after the point and no NUL, and returns the length. Those for
 * doubles return 0 for a number outside their range. */
#pragma once

enum { DECIMAL_TEXT_BYTES = 24 };

/* Format `number` / 10^`decimals`, for up to 19 decimals. */
int format_decimal(char *text, long long number, int decimals);

/* Like "%.17g", or with `shortest` like Python's repr(). */
int format_double(char *text, double number, int shortest);

/* Like "%.17f". */
int format_degrees(char *text, double degrees);
