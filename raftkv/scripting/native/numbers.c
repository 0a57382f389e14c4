#include "numbers.h"
#include "../../fast/decimals.h"
#include <math.h>
#include <stdio.h>
#include <stdlib.h>

static const double POWERS_OF_TEN[] = {
    1, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16,
};

int format_14_digits(char *text, double number)
{
    if (is_integer_below(number, 1e14) && (number != 0 || !signbit(number)))
        return format_decimal(text, (long long)number, 0);
    if (fabs(number) < 1e9) { /* most fractions have at most four decimals */
        long long scaled = (long long)(number * 1e4 + (number < 0 ? -0.5 : 0.5));
        if (scaled && (double)scaled / 1e4 == number)
            return format_decimal(text, scaled, 4);
    }
    return snprintf(text, NUMBER_BYTES, "%.14g", number);
}

int format_17_digits(char *text, double number)
{
    int size;
    if (is_integer_below(number, 1e17))
        return format_decimal(text, (long long)number, 0);
    return (size = format_double(text, number, 0)) ? size : snprintf(text, NUMBER_BYTES, "%.17g", number);
}

/* Skip digits, append them to `whole`, and return their count. */
static inline size_t read_digits(const char **at, unsigned long long *whole)
{
    const char *start = *at;
    for (; is_digit(**at); ++*at)
        *whole = *whole * 10 + (unsigned)(**at - '0');
    return (size_t)(*at - start);
}

const char *parse_double(const char *start, double *number)
{
    const char *at = start + (*start == '-');
    unsigned long long whole = 0;
    size_t digits = read_digits(&at, &whole), decimals = 0;
    char *end;
    if (!digits)
        return NULL;
    if (*at == '.') {
        at++;
        if (!(decimals = read_digits(&at, &whole)))
            return NULL;
    }
    if ((*at | 0x20) == 'e' || digits + decimals > EXACT_DIGITS) {
        *number = strtod(start, &end);
        return end < at ? NULL : end;
    }
    *number = (double)whole / POWERS_OF_TEN[decimals]; /* both are exact, so the quotient is rounded correctly */
    *number = *start == '-' ? -*number : *number;
    return at;
}
