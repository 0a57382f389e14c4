/* Loops over all registers of a HyperLogLog. registers.py documents them. */
#pragma once

#include "../objects.h"

enum { REGISTERS = 1 << 14, REGISTER_VALUES = 64, DENSE_BYTES = REGISTERS * 6 / 8 };
