/* cjson.encode and cjson.decode with the default settings, for valid JSON. See codec.h and lua/json.lua. */
#include "codec.h"
#include "numbers.h"

enum { SPARSE_RATIO = 2, SPARSE_SAFE = 10 };

/* Return whether a text is within the allowance. Every item after the first comes with a mark. */
static int json_fits(Codec *codec, const unsigned char *text, size_t size)
{
    static const unsigned char IS_MARK[256] = {[','] = 1, [':'] = 1, ['['] = 1, ['{'] = 1, ['\\'] = 1};
    size_t marks = 0;
    for (size_t i = 0; i < size; i++)
        marks += IS_MARK[text[i]];
    codec->items = marks;
    return within_allowance(codec, size);
}

/* ---------------------------------------------------------------- encode */
static int json_write_string(Codec *codec, int index)
{
    /* The letter after the backslash, for each byte that has a short escape. */
    static const char ESCAPES[256] = {
        ['"'] = '"', ['\\'] = '\\', ['/'] = '/', ['\b'] = 'b', ['\t'] = 't', ['\n'] = 'n', ['\f'] = 'f', ['\r'] = 'r',
    };
    static const char HEX[] = "0123456789abcdef";
    size_t size;
    const unsigned char *text = (const unsigned char *)lua.tolstring(codec->L, index, &size);
    char *to = within_allowance(codec, codec->buffer->size + size) ? buffer_room(codec->buffer, 6 * size + 2) : NULL;
    if (!to)
        return 0;
    *to++ = '"';
    for (size_t i = 0; i < size; i++) {
        unsigned char byte = text[i];
        if (ESCAPES[byte]) {
            *to++ = '\\';
            *to++ = ESCAPES[byte];
        } else if (byte < 32 || byte == 127) {
            memcpy(to, (char[]){'\\', 'u', '0', '0', HEX[byte >> 4], HEX[byte & 15]}, 6);
            to += 6;
        } else
            *to++ = (char)byte;
    }
    *to++ = '"';
    codec->buffer->size = (size_t)(to - codec->buffer->bytes);
    return 1;
}

static int json_write_number(Codec *codec, int index)
{
    double number = lua.tonumber(codec->L, index);
    char *to = isfinite(number) ? buffer_room(codec->buffer, NUMBER_BYTES) : NULL;
    if (to)
        codec->buffer->size += (size_t)format_14_digits(to, number);
    return to != NULL;
}

/* Return the length of the array on top of the stack, 0 for an object, or -1 to decline. */
static int json_array_length(Codec *codec)
{
    lua_State *L = codec->L;
    double most = 0, count = 0;
    for (lua.pushnil(L); lua.next(L, -2); lua_pop(L, 1)) {
        if (!note_index(L, &most)) {
            lua_pop(L, 2);
            return 0;
        }
        if (most * GARBAGE_PER_ITEM > (double)codec->allowance)
            return -1;
        count++;
    }
    return most > count * SPARSE_RATIO && most > SPARSE_SAFE ? -1 : (int)most;
}

static int json_write(Codec *codec, int depth);

static int json_write_key(Codec *codec)
{
    int kind = lua.type(codec->L, -2);
    if (kind == LUA_TSTRING)
        return json_write_string(codec, -2);
    return kind == LUA_TNUMBER && buffer_add_byte(codec->buffer, '"') && json_write_number(codec, -2) &&
           buffer_add_byte(codec->buffer, '"');
}

static int json_write_table(Codec *codec, int depth)
{
    lua_State *L = codec->L;
    Buffer *out = codec->buffer;
    int length = depth > NESTING_MAX || lua.getmetatable(L, -1) ? -1 : json_array_length(codec), members = 0;
    if (length < 0 || !buffer_add_byte(out, length ? '[' : '{'))
        return 0;
    if (length) {
        for (int i = 1; i <= length; i++) {
            lua.rawgeti(L, -1, i);
            if (!json_write(codec, depth) || !buffer_add_byte(out, i < length ? ',' : ']'))
                return 0;
            lua_pop(L, 1);
        }
        return 1;
    }
    for (lua.pushnil(L); lua.next(L, -2); lua_pop(L, 1))
        if ((members++ && !buffer_add_byte(out, ',')) || !json_write_key(codec) || !buffer_add_byte(out, ':') ||
            !json_write(codec, depth))
            return 0;
    return buffer_add_byte(out, '}');
}

/* Encode the value on top of the stack. */
static int json_write(Codec *codec, int depth)
{
    lua_State *L = codec->L;
    int kind = lua.type(L, -1);
    if (!within_allowance(codec, codec->buffer->size))
        return 0;
    codec->items++;
    switch (kind) {
    case LUA_TSTRING:
        return json_write_string(codec, -1);
    case LUA_TNUMBER:
        return json_write_number(codec, -1);
    case LUA_TTABLE:
        return json_write_table(codec, depth + 1);
    case LUA_TBOOLEAN:
        return lua.toboolean(L, -1) ? buffer_add(codec->buffer, "true", 4) : buffer_add(codec->buffer, "false", 5);
    default:
        return (kind == LUA_TNIL || lua.rawequal(L, -1, codec->null)) && buffer_add(codec->buffer, "null", 4);
    }
}

int json_encode(Codec *codec)
{
    const Buffer *out = codec->buffer;
    if (!json_write(codec, 0) || !json_fits(codec, (unsigned char *)out->bytes, out->size))
        return 0;
    push_output(codec);
    return 1;
}

/* ---------------------------------------------------------------- decode */
/* A Lua string is followed by a zero byte, at which every function below stops. */

static inline int json_peek(Codec *codec)
{
    while (*codec->at == ' ' || *codec->at == '\n' || *codec->at == '\t' || *codec->at == '\r')
        codec->at++;
    return *codec->at;
}

static inline int json_skip(Codec *codec, int mark)
{
    int found = json_peek(codec) == mark;
    codec->at += found;
    return found;
}

/* Read \uXXXX and return its code, or -1. */
static long json_read_code_unit(Codec *codec)
{
    long code = 0;
    if (codec->at[0] != '\\' || codec->at[1] != 'u')
        return -1;
    for (int i = 2; i < 6; i++) {
        int byte = codec->at[i], letter = byte | 0x20;
        if (!is_digit(byte) && (letter < 'a' || letter > 'f'))
            return -1;
        code = code * 16 + (is_digit(byte) ? byte - '0' : letter - 'a' + 10);
    }
    codec->at += 6;
    return code;
}

static int json_read_unicode(Codec *codec)
{
    static const unsigned char LEADS[] = {0x00, 0xC0, 0xE0, 0xF0};
    unsigned char utf8[4];
    long code = json_read_code_unit(codec);
    int last;
    if (code >= 0xD800 && code <= 0xDFFF) {
        long low = code < 0xDC00 ? json_read_code_unit(codec) : -1;
        code = low < 0xDC00 || low > 0xDFFF ? -1 : 0x10000 + (code - 0xD800) * 1024 + (low - 0xDC00);
    }
    if (code < 0)
        return 0;
    last = (code >= 0x80) + (code >= 0x800) + (code >= 0x10000);
    for (int i = last; i > 0; i--, code >>= 6)
        utf8[i] = (unsigned char)(0x80 | (code & 63));
    utf8[0] = (unsigned char)(LEADS[last] | code);
    return buffer_add(codec->buffer, utf8, (size_t)last + 1);
}

static int json_read_escape(Codec *codec)
{
    static const char UNESCAPES[256] = {
        ['"'] = '"', ['\\'] = '\\', ['/'] = '/', ['b'] = '\b', ['t'] = '\t', ['n'] = '\n', ['f'] = '\f', ['r'] = '\r',
    };
    char byte = UNESCAPES[codec->at[1]];
    if (!byte)
        return json_read_unicode(codec);
    codec->at += 2;
    return buffer_add_byte(codec->buffer, byte);
}

/* Read the string after an opening quote. */
static int json_read_string(Codec *codec)
{
    Buffer *unescaped = codec->buffer;
    unescaped->size = 0;
    for (;;) {
        const unsigned char *start = codec->at, *at = start;
        while (*at != '"' && *at != '\\' && *at)
            at++;
        codec->at = at;
        if (*at == '"' && !unescaped->size) {
            lua.pushlstring(codec->L, (const char *)start, (size_t)(at - start));
            break;
        }
        if (!*at || !buffer_add(unescaped, start, (size_t)(at - start)))
            return 0;
        if (*at == '"') {
            lua.pushlstring(codec->L, unescaped->bytes, unescaped->size);
            break;
        }
        if (!json_read_escape(codec))
            return 0;
    }
    codec->at++;
    return 1;
}

static int json_read_number(Codec *codec)
{
    double number;
    const char *end = parse_double((const char *)codec->at, &number);
    if (!end)
        return 0;
    codec->at = (const unsigned char *)end;
    lua.pushnumber(codec->L, number);
    return 1;
}

static inline int json_read_word(Codec *codec, const char *word)
{
    size_t size = strlen(word);
    if (strncmp((const char *)codec->at, word, size))
        return 0;
    codec->at += size;
    return 1;
}

static int json_read(Codec *codec, int depth);

/* A table starts empty and grows as in Lua, because its size decides the order of its keys. */
static int json_read_table(Codec *codec, int closing, int depth)
{
    lua_State *L = codec->L;
    int count = 0;
    if (depth > NESTING_MAX)
        return 0;
    lua.createtable(L, 0, 0);
    if (json_skip(codec, closing))
        return 1;
    do {
        if (closing == '}' && !(json_skip(codec, '"') && json_read_string(codec) && json_skip(codec, ':')))
            return 0;
        if (!json_read(codec, depth))
            return 0;
        if (closing == '}')
            lua.rawset(L, -3);
        else
            lua.rawseti(L, -2, ++count);
    } while (json_skip(codec, ','));
    return json_skip(codec, closing);
}

/* Decode a value and push it. */
static int json_read(Codec *codec, int depth)
{
    int first = json_peek(codec);
    switch (first) {
    case '"':
        codec->at++;
        return json_read_string(codec);
    case '{':
    case '[':
        codec->at++;
        return json_read_table(codec, first == '{' ? '}' : ']', depth + 1);
    case 't':
    case 'f':
        lua.pushboolean(codec->L, first == 't');
        return json_read_word(codec, first == 't' ? "true" : "false");
    case 'n':
        lua.pushvalue(codec->L, codec->null);
        return json_read_word(codec, "null");
    default:
        return json_read_number(codec);
    }
}

int json_decode(Codec *codec)
{
    return open_input(codec) && json_fits(codec, codec->at, codec->bytes) && json_read(codec, 0) &&
           !json_peek(codec) && codec->at == codec->end;
}
