/* cmsgpack.pack and cmsgpack.unpack of one value. See codec.h and lua/msgpack.lua. */
#include "codec.h"
#include "numbers.h"
#include <float.h>

enum { FLOAT_VALUES = 4 }; /* the further items that a float counts as, because the Lua form takes it apart */
enum { PACK_DEPTH_MAX = 16 };

/* Type codes. A wider form has the next code. */
enum {
    MP_FIXMAP = 0x80,
    MP_FIXARRAY = 0x90,
    MP_FIXSTR = 0xA0,
    MP_NIL = 0xC0,
    MP_FALSE = 0xC2,
    MP_TRUE,
    MP_FLOAT32 = 0xCA,
    MP_FLOAT64,
    MP_UINT8,
    MP_UINT64 = 0xCF,
    MP_INT8,
    MP_INT64 = 0xD3,
    MP_STR8 = 0xD9,
    MP_ARRAY16 = 0xDC,
    MP_MAP16 = 0xDE,
    MP_NEGATIVE = 0xE0,
};

/* ---------------------------------------------------------------- pack */
/* Write a type code and the low `size` bytes of `bits`. */
static int msgpack_write_head(Codec *codec, int code, uint64_t bits, int size)
{
    unsigned char head[9] = {(unsigned char)code};
    for (int i = size; i > 0; i--, bits >>= 8)
        head[i] = (unsigned char)bits;
    return buffer_add(codec->buffer, head, (size_t)size + 1);
}

/* Write the shortest of the forms with 1, 2, 4 and 8 bytes. `code` is that of the first. */
static int msgpack_write_unsigned(Codec *codec, int code, uint64_t number)
{
    int form = (number > UINT8_MAX) + (number > UINT16_MAX) + (number > UINT32_MAX);
    return msgpack_write_head(codec, code + form, number, 1 << form);
}

static int msgpack_write_number(Codec *codec, double number)
{
    if (is_integer_below(number, 0x1p63) || number == -0x1p63) {
        int64_t whole = (int64_t)number;
        int form = (whole < INT8_MIN) + (whole < INT16_MIN) + (whole < INT32_MIN);
        if (whole > INT8_MAX)
            return msgpack_write_unsigned(codec, MP_UINT8, (uint64_t)whole);
        if (whole >= -32)
            return buffer_add_byte(codec->buffer, (int)whole);
        return msgpack_write_head(codec, MP_INT8 + form, (uint64_t)whole, 1 << form);
    }
    codec->items += FLOAT_VALUES;
    if (fabs(number) <= FLT_MAX && (double)(float)number == number) {
        uint32_t bits;
        memcpy(&bits, &(float){(float)number}, sizeof bits);
        return msgpack_write_head(codec, MP_FLOAT32, bits, sizeof bits);
    }
    uint64_t bits;
    memcpy(&bits, &number, sizeof bits);
    return isfinite(number) && msgpack_write_head(codec, MP_FLOAT64, bits, sizeof bits);
}

static int msgpack_write_string(Codec *codec, int index)
{
    size_t size;
    const char *text = lua.tolstring(codec->L, index, &size);
    return within_allowance(codec, codec->buffer->size + size) &&
           (size < 32 ? buffer_add_byte(codec->buffer, MP_FIXSTR + (int)size)
                      : msgpack_write_unsigned(codec, MP_STR8, size)) &&
           buffer_add(codec->buffer, text, size);
}

static int msgpack_write(Codec *codec, int index, int depth);

/* Encode the table on top of the stack. */
static int msgpack_write_table(Codec *codec, int depth)
{
    lua_State *L = codec->L;
    double most = 0;
    int count = 0, is_array = 1, is_wide;
    if (depth >= PACK_DEPTH_MAX || lua.getmetatable(L, -1))
        return 0;
    for (lua.pushnil(L); lua.next(L, -2); lua_pop(L, 1)) {
        is_array = is_array && note_index(L, &most);
        if ((size_t)++count * GARBAGE_PER_ITEM > codec->allowance)
            return 0;
    }
    is_array = is_array && most == count;
    is_wide = count > UINT16_MAX;
    if (!(count < 16 ? buffer_add_byte(codec->buffer, (is_array ? MP_FIXARRAY : MP_FIXMAP) + count)
                     : msgpack_write_head(codec, (is_array ? MP_ARRAY16 : MP_MAP16) + is_wide, count, 2 << is_wide)))
        return 0;
    if (is_array) {
        for (int i = 1; i <= count; i++) {
            lua.rawgeti(L, -1, i);
            if (!msgpack_write(codec, -1, depth + 1))
                return 0;
            lua_pop(L, 1);
        }
        return 1;
    }
    for (lua.pushnil(L); lua.next(L, -2); lua_pop(L, 1))
        if (!msgpack_write(codec, -2, depth + 1) || !msgpack_write(codec, -1, depth + 1))
            return 0;
    return 1;
}

static int msgpack_write(Codec *codec, int index, int depth)
{
    lua_State *L = codec->L;
    codec->items++;
    if (!within_allowance(codec, codec->buffer->size))
        return 0;
    switch (lua.type(L, index)) {
    case LUA_TSTRING:
        return msgpack_write_string(codec, index);
    case LUA_TNUMBER:
        return msgpack_write_number(codec, lua.tonumber(L, index));
    case LUA_TTABLE:
        return index == -1 && msgpack_write_table(codec, depth);
    case LUA_TBOOLEAN:
        return buffer_add_byte(codec->buffer, lua.toboolean(L, index) ? MP_TRUE : MP_FALSE);
    default:
        return buffer_add_byte(codec->buffer, MP_NIL);
    }
}

int msgpack_pack(Codec *codec)
{
    if (!msgpack_write(codec, -1, 0) || !within_allowance(codec, codec->buffer->size))
        return 0;
    push_output(codec);
    return 1;
}

/* ---------------------------------------------------------------- unpack */
static inline int msgpack_read_bits(Codec *codec, int size, uint64_t *bits)
{
    if (codec->end - codec->at < size)
        return 0;
    for (*bits = 0; size; size--)
        *bits = *bits << 8 | *codec->at++;
    return 1;
}

/* Read a number with a code from MP_FLOAT32 to MP_INT64. As in Redis, the widest unsigned form is read as signed. */
static int msgpack_read_number(Codec *codec, int code)
{
    int size = code == MP_FLOAT32 ? 4 : code == MP_FLOAT64 ? 8 : 1 << (code - MP_UINT8) % 4;
    uint64_t bits, sign = code >= MP_UINT64 ? 1ULL << (8 * size - 1) : 0;
    double number;
    if (!msgpack_read_bits(codec, size, &bits))
        return 0;
    codec->items += code <= MP_FLOAT64 ? FLOAT_VALUES : 0;
    if (code == MP_FLOAT32) {
        float narrow;
        memcpy(&narrow, &(uint32_t){(uint32_t)bits}, sizeof narrow);
        number = narrow;
    } else if (code == MP_FLOAT64)
        memcpy(&number, &bits, sizeof number);
    else
        number = (double)(int64_t)((bits ^ sign) - sign);
    lua.pushnumber(codec->L, number);
    return !isnan(number);
}

static int msgpack_read_string(Codec *codec, uint64_t size)
{
    if (size > (uint64_t)(codec->end - codec->at))
        return 0;
    lua.pushlstring(codec->L, (const char *)codec->at, size);
    codec->at += size;
    return 1;
}

static int msgpack_read(Codec *codec, int depth);

/* A table starts empty and grows as in Lua, because its size decides the order of its keys. */
static int msgpack_read_table(Codec *codec, int is_map, uint64_t count, int depth)
{
    lua_State *L = codec->L;
    if (depth >= NESTING_MAX)
        return 0;
    lua.createtable(L, 0, 0);
    for (uint64_t i = 1; i <= count; i++) {
        if (!msgpack_read(codec, depth + 1))
            return 0;
        if (!is_map) {
            lua.rawseti(L, -2, (int)i);
            continue;
        }
        if (lua.type(L, -1) == LUA_TNIL || lua.type(L, -1) == LUA_TTABLE || !msgpack_read(codec, depth + 1))
            return 0;
        lua.rawset(L, -3);
    }
    return 1;
}

/* Decode a value and push it. */
static int msgpack_read(Codec *codec, int depth)
{
    uint64_t size;
    int code;
    codec->items++;
    if (codec->at == codec->end || !within_allowance(codec, codec->bytes))
        return 0;
    code = *codec->at++;
    if (code < MP_FIXMAP || code >= MP_NEGATIVE)
        lua.pushnumber(codec->L, code < MP_FIXMAP ? code : code - 256);
    else if (code < MP_FIXSTR)
        return msgpack_read_table(codec, code < MP_FIXARRAY, code & 15, depth);
    else if (code < MP_NIL)
        return msgpack_read_string(codec, code & 31);
    else if (code == MP_NIL)
        lua.pushnil(codec->L);
    else if (code == MP_FALSE || code == MP_TRUE)
        lua.pushboolean(codec->L, code == MP_TRUE);
    else if (code >= MP_ARRAY16)
        return msgpack_read_bits(codec, 2 << (code & 1), &size) &&
               msgpack_read_table(codec, code >= MP_MAP16, size, depth);
    else if (code >= MP_STR8)
        return msgpack_read_bits(codec, 1 << (code - MP_STR8), &size) && msgpack_read_string(codec, size);
    else
        return code >= MP_FLOAT32 && code <= MP_INT64 && msgpack_read_number(codec, code);
    return 1;
}

int msgpack_unpack(Codec *codec)
{
    return open_input(codec) && msgpack_read(codec, 0) && codec->at == codec->end &&
           within_allowance(codec, codec->bytes);
}
