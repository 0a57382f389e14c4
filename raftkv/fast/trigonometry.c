#include "objects.h"
#include "trigonometry.h"

/* A number with BITS binary places. As in Python, every operation rounds down. */
typedef __int128 Fixed;

enum { BITS = 96, HALF_BITS = BITS / 2, DIGIT_BITS = 24 };

static inline Fixed to_fixed(double number) { return (Fixed)floor(number * 0x1p96); }

static inline double to_double(Fixed number) { return (double)number * 0x1p-96; }

static inline Fixed multiply(Fixed one, Fixed other)
{
    const int64_t mask = (1LL << HALF_BITS) - 1;
    int64_t high = (int64_t)(one >> HALF_BITS), low = (int64_t)(one & mask);
    int64_t other_high = (int64_t)(other >> HALF_BITS), other_low = (int64_t)(other & mask);
    Fixed middle = (Fixed)high * other_low + (Fixed)low * other_high + ((Fixed)low * other_low >> HALF_BITS);
    return (Fixed)high * other_high + (middle >> HALF_BITS);
}

/* The divisor is positive, here and below. */
static inline Fixed floor_quotient(Fixed number, unsigned __int128 divisor)
{
    return number < 0 ? ~(Fixed)(~number / divisor) : (Fixed)(number / divisor);
}

/* A long division, because the shifted dividend would not fit. */
static Fixed divide(Fixed rest, Fixed divisor)
{
    Fixed quotient = 0;
    for (int bits = 0; bits < BITS; bits += DIGIT_BITS) {
        Fixed digit = floor_quotient(rest *= 1 << DIGIT_BITS, divisor);
        quotient = quotient * (1 << DIGIT_BITS) + digit;
        rest -= digit * divisor;
    }
    return quotient;
}

static Fixed series(Fixed term, Fixed angle, unsigned first)
{
    Fixed square = multiply(angle, angle), sum = 0;
    for (; term; first += 2) {
        sum += term;
        term = floor_quotient(-multiply(term, square), first * (first + 1));
    }
    return sum;
}

static inline Fixed fixed_sin(Fixed angle) { return series(angle, angle, 2); }

static inline Fixed fixed_cos(Fixed angle) { return series((Fixed)1 << BITS, angle, 1); }

double exact_sin(double angle) { return to_double(fixed_sin(to_fixed(angle))); }

double exact_cos(double angle) { return to_double(fixed_cos(to_fixed(angle))); }

double exact_asin(double ratio)
{
    Fixed angle = to_fixed(asin(ratio));
    return ratio == 1 ? Py_MATH_PI / 2 : to_double(angle + divide(to_fixed(ratio) - fixed_sin(angle), fixed_cos(angle)));
}
