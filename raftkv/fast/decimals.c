#include "objects.h"
#include "decimals.h"

typedef unsigned __int128 Wide;

/* From here on, 17 digits need at most 19 decimals. Like 0.01 and 0.1, this double is just above its decimal value. */
static const double SIZE_MIN = 0.001;

static const uint64_t TENS[] = {1, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18, 1e19};

static inline int format_digits(char *text, int is_negative, uint64_t rest, int decimals)
{
    char digits[DECIMAL_TEXT_BYTES];
    int count = 0, size = 0;
    for (; decimals && rest % 10 == 0; decimals--)
        rest /= 10;
    do
        digits[count++] = (char)('0' + rest % 10);
    while ((rest /= 10) || count <= decimals);
    if (is_negative)
        text[size++] = '-';
    while (count) {
        if (count == decimals)
            text[size++] = '.';
        text[size++] = digits[--count];
    }
    return size;
}

inline int format_decimal(char *text, long long number, int decimals)
{
    return format_digits(text, number < 0, number < 0 ? 0 - (uint64_t)number : (uint64_t)number, decimals);
}

/* Round size * 10^decimals to an integer, with ties to even. Return whether those digits are read back as `size`. */
static inline int round_scaled(double size, int decimals, uint64_t *digits)
{
    int exponent;
    Wide exact = (Wide)(uint64_t)(frexp(size, &exponent) * 0x1p53) * TENS[decimals], rounded;
    int shift = 53 - exponent;
    *digits = (uint64_t)((exact + (1ULL << (shift - 1)) - 1 + (exact >> shift & 1)) >> shift);
    rounded = (Wide)*digits << shift;
    return 2 * (rounded > exact ? rounded - exact : exact - rounded) < TENS[decimals];
}

int format_double(char *text, double number, int shortest)
{
    double size = fabs(number);
    uint64_t digits;
    int decimals = 16 + (size < 1) + (size < 0.1) + (size < 0.01);
    if (size < 0x1p53 && size == (double)(int64_t)size)
        return format_digits(text, signbit(number), (uint64_t)size, 0);
    if (!(size >= SIZE_MIN && size < 1e15))
        return 0;
    for (int power = 1; (uint64_t)size >= TENS[power]; power++)
        decimals--;
    /* Any form of fewer than 15 digits is that of 15 without its zeros, and 17 digits are always enough. */
    for (decimals -= shortest ? 2 : 0; !round_scaled(size, decimals, &digits);)
        decimals++;
    return format_digits(text, number < 0, digits, decimals);
}

int format_degrees(char *text, double degrees)
{
    uint64_t digits;
    if (!(fabs(degrees) >= SIZE_MIN && fabs(degrees) <= 180))
        return 0;
    (void)round_scaled(fabs(degrees), 17, &digits);
    return format_digits(text, degrees < 0, digits, 17);
}
