#include "registers.h"
#include "../module.h"

static uint8_t *registers_in(PyObject *given)
{
    if (PyByteArray_Check(given) && PyByteArray_GET_SIZE(given) == REGISTERS)
        return (uint8_t *)PyByteArray_AS_STRING(given);
    PyErr_SetString(PyExc_TypeError, "expected a bytearray with one byte for each register");
    return NULL;
}

static int raise_to_dense(uint8_t *registers, const uint8_t *encoded, Py_ssize_t size)
{
    uint8_t unpacked[REGISTERS];
    if (size != DENSE_BYTES)
        return 0;
    for (uint8_t *to = unpacked; to < unpacked + REGISTERS; to += 8, encoded += 6) {
        uint32_t low = encoded[0] | encoded[1] << 8 | encoded[2] << 16 | (uint32_t)encoded[3] << 24;
        uint64_t bits = low | (uint64_t)(encoded[4] | encoded[5] << 8) << 32;
        /* Spread eight registers over eight bytes, by halves. */
        bits = (bits & 0xFFFFFF) | bits >> 24 << 32;
        bits = (bits & 0x00000FFF00000FFF) | (bits & 0x00FFF00000FFF000) << 4;
        bits = (bits & 0x003F003F003F003F) | (bits & 0x0FC00FC00FC00FC0) << 2;
#if PY_BIG_ENDIAN
        bits = __builtin_bswap64(bits);
#endif
        memcpy(to, &bits, sizeof bits);
    }
    for (int i = 0; i < REGISTERS; i++)
        registers[i] = Py_MAX(registers[i], unpacked[i]);
    return 1;
}

static int raise_to_sparse(uint8_t *registers, const uint8_t *encoded, Py_ssize_t size)
{
    int first = 0;
    for (const uint8_t *end = encoded + size; encoded < end;) {
        int code = *encoded++, is_long = code >> 6 == 1, length;
        uint8_t value = code & 0x80 ? (code >> 2 & 31) + 1 : 0;
        if (is_long && encoded == end)
            return 0;
        length = (value ? code & 3 : is_long ? (code & 63) << 8 | *encoded++ : code) + 1;
        if (length > REGISTERS - first)
            return 0;
        for (int i = first; value && i < first + length; i++)
            registers[i] = Py_MAX(registers[i], value);
        first += length;
    }
    return first == REGISTERS;
}

PyObject *raise_registers(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    uint8_t *registers;
    Py_buffer encoded;
    int is_valid;
    if (!has_arguments(nargs, 3, 3) || PyObject_GetBuffer(args[1], &encoded, PyBUF_SIMPLE))
        return NULL;
    registers = registers_in(args[0]);
    is_valid = registers && (args[2] == Py_True ? raise_to_dense : raise_to_sparse)(registers, encoded.buf, encoded.len);
    PyBuffer_Release(&encoded);
    return registers ? PyBool_FromLong(is_valid) : NULL;
}

PyObject *count_registers(PyObject *Py_UNUSED(module), PyObject *given)
{
    enum { LANES = 8 }; /* neighbours are often equal, and increments of one counter would wait for each other */
    uint32_t counts[LANES][REGISTER_VALUES] = {{0}};
    const uint8_t *registers = registers_in(given);
    PyObject *totals;
    if (!registers)
        return NULL;
    for (int i = 0; i < REGISTERS; i += LANES)
        for (int lane = 0; lane < LANES; lane++)
            counts[lane][registers[i + lane] % REGISTER_VALUES]++;
    totals = PyList_New(REGISTER_VALUES);
    for (int value = 0; totals && value < REGISTER_VALUES; value++) {
        long total = 0;
        PyObject *number;
        for (int lane = 0; lane < LANES; lane++)
            total += counts[lane][value];
        if ((number = PyLong_FromLong(total)))
            PyList_SET_ITEM(totals, value, number);
        else
            Py_CLEAR(totals);
    }
    return totals;
}
