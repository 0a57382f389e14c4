/* Converts between numbers and text with the results of snprintf and strtod, which are slow, and calls those only for
 * unusual numbers. A formatting function writes at most NUMBER_BYTES and returns the length. */
#pragma once

#include "../../fast/objects.h"

enum { NUMBER_BYTES = 32, EXACT_DIGITS = 15 };

/* Return whether `number` is an integer whose magnitude is below `limit`, which is at most 2^63. */
static inline int is_integer_below(double number, double limit)
{
    return fabs(number) < limit && number == (double)(long long)number;
}

/* "%.14g", the format of tostring and cjson. */
int format_14_digits(char *text, double number);

/* "%.17g", the format of a command's arguments, except that -0 becomes 0. */
int format_17_digits(char *text, double number);

static inline int is_digit(int byte) { return byte >= '0' && byte <= '9'; }

/* Parse [-]digits[.digits] and an optional exponent in a text that ends with a zero byte. Return the end of the number,
 * or NULL. The caller rejects whatever could continue the number for strtod, such as the x of 0x10. */
const char *parse_double(const char *start, double *number);
