/* Operations on the bytes of one value that Python cannot do quickly. */
#pragma once

#include "objects.h"

uint64_t murmur_of(const unsigned char *at, Py_ssize_t size, uint64_t seed);
