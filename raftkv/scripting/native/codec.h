/* What the codecs share.
 *
 * The Lua files define each codec. The C form either gives the same result or declines the call, which it may do at any
 * point and for any reason. It never raises an error of its own. It is offered only calls that cost the script nothing
 * unless their text is longer than the allowance below permits (lua/version6/core.lua). */
#pragma once

#include "buffer.h"
#include "lua_api.h"

enum {
    NESTING_MAX = 64,
    SLOTS_PER_LEVEL = 4, /* of the Lua stack */
    /* Upper bounds of the garbage that the Lua form leaves, in bytes. A replica without the extension must not reach a
     * garbage collection in a script that this replica finishes in the shared state. So the calls that the C form
     * accepts in one run may avoid at most half as much garbage as the shared state holds. */
    GARBAGE_PER_CALL = 1024,
    GARBAGE_PER_BYTE = 32,
    GARBAGE_PER_ITEM = 384,
};

typedef struct {
    lua_State *L;
    int null;          /* the index of cjson.null */
    Buffer *buffer;    /* the output of an encoder, or scratch space of a decoder */
    const unsigned char *at, *end; /* the unread input of a decoder */
    size_t bytes;      /* of the encoded text, once it is known */
    size_t items;      /* values, keys and escape sequences */
    size_t allowance;  /* the garbage that the call may avoid */
} Codec;

static inline size_t garbage_of(size_t bytes, size_t items)
{
    return GARBAGE_PER_CALL + bytes * GARBAGE_PER_BYTE + items * GARBAGE_PER_ITEM;
}

static inline int within_allowance(const Codec *codec, size_t bytes)
{
    return garbage_of(bytes, codec->items) <= codec->allowance;
}

/* Start decoding the value on top of the stack. */
static inline int open_input(Codec *codec)
{
    if (lua.type(codec->L, -1) != LUA_TSTRING)
        return 0;
    codec->at = (const unsigned char *)lua.tolstring(codec->L, -1, &codec->bytes);
    codec->end = codec->at + codec->bytes;
    return within_allowance(codec, codec->bytes);
}

static inline void push_output(Codec *codec)
{
    codec->bytes = codec->buffer->size;
    lua.pushlstring(codec->L, codec->buffer->bytes, codec->bytes);
}

/* Return whether the key below the top of the stack can be an array index, and raise `most` to it. */
static inline int note_index(lua_State *L, double *most)
{
    double key = lua.type(L, -2) == LUA_TNUMBER ? lua.tonumber(L, -2) : 0;
    if (key > *most)
        *most = key;
    return key >= 1 && key == floor(key);
}

/* ---------------------------------------------------------------- json.c */
int json_encode(Codec *codec);
int json_decode(Codec *codec);

/* ---------------------------------------------------------------- msgpack.c */
int msgpack_pack(Codec *codec);
int msgpack_unpack(Codec *codec);
