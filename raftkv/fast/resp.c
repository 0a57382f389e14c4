#include "resp.h"
#include "decimals.h"

inline Py_ssize_t read_number(const char **at, const char *end, char mark, Py_ssize_t most)
{
    const char *p = *at;
    Py_ssize_t number = 0;
    most = Py_MIN(most, PY_SSIZE_T_MAX / 16); /* one more digit, or the CRLF after it, must not overflow */
    if (end - p < 4 || p[0] != mark || p[1] < '0' || p[1] > '9' || (p[1] == '0' && p[2] != '\r'))
        return -1;
    for (p++; p < end && *p >= '0' && *p <= '9'; p++) {
        number = number * 10 + (*p - '0');
        if (number > most)
            return -1;
    }
    if (end - p < 2 || p[0] != '\r' || p[1] != '\n')
        return -1;
    *at = p + 2;
    return number;
}

inline int read_arg(const char **at, const char *end, Py_ssize_t most, Arg *word)
{
    const char *p = *at;
    Py_ssize_t size = read_number(&p, end, '$', most);
    if (size < 0 || end - p < size + 2 || p[size] != '\r' || p[size + 1] != '\n')
        return 0;
    word->at = p;
    word->size = size;
    *at = p + size + 2;
    return 1;
}

inline void replies_init(Replies *replies, int proto, Py_ssize_t room)
{
    replies->bytes = replies->small;
    replies->size = 0;
    replies->capacity = REPLIES_SMALL;
    replies->room = Py_MAX(LINE_MAX_BYTES, Py_MIN(room, ROOM_MAX));
    replies->proto = proto;
}

inline int replies_reserve(Replies *replies, Py_ssize_t more)
{
    Py_ssize_t capacity = replies->capacity;
    char *bytes;
    if (replies->size + more <= capacity)
        return 1;
    while (capacity < replies->size + more)
        capacity *= 2;
    bytes = PyMem_Realloc(replies->bytes == replies->small ? NULL : replies->bytes, capacity);
    if (!bytes)
        return 0;
    if (replies->bytes == replies->small)
        memcpy(bytes, replies->small, replies->size);
    replies->bytes = bytes;
    replies->capacity = capacity;
    return 1;
}

/* Extend the buffer by `more` bytes and return where to write them. NULL if they do not fit: the caller falls back. */
static inline char *replies_extend(Replies *replies, Py_ssize_t more)
{
    if (more > replies->room || replies->size + more > 2 * replies->room || !replies_reserve(replies, more))
        return NULL;
    replies->size += more;
    return replies->bytes + replies->size - more;
}

inline int put_text(Replies *replies, const char *text, Py_ssize_t size)
{
    char *to;
    if (!replies->proto)
        return 1;
    to = replies_extend(replies, size);
    if (to)
        memcpy(to, text, size);
    return to != NULL;
}

inline int write_number(char *line, char mark, long long number)
{
    char digits[20];
    int count = 0, size = 0;
    unsigned long long rest = number < 0 ? 0ULL - (unsigned long long)number : (unsigned long long)number;
    do
        digits[count++] = (char)('0' + rest % 10);
    while (rest /= 10);
    line[size++] = mark;
    if (number < 0)
        line[size++] = '-';
    while (count)
        line[size++] = digits[--count];
    line[size++] = '\r';
    line[size++] = '\n';
    return size;
}

inline int put_string(Replies *replies, const char *bytes, Py_ssize_t size)
{
    char line[LINE_MAX_BYTES], *to;
    int head = write_number(line, '$', size);
    if (!replies->proto)
        return 1;
    to = replies_extend(replies, head + size + 2);
    if (!to)
        return 0;
    memcpy(to, line, head);
    memcpy(to + head, bytes, size);
    memcpy(to + head + size, "\r\n", 2);
    return 1;
}

inline int put_double_text(Replies *replies, const char *text, Py_ssize_t size)
{
    return replies->proto == 3 ? put_text(replies, ",", 1) && put_text(replies, text, size) && put_text(replies, "\r\n", 2)
                               : put_string(replies, text, size);
}

int put_score(Replies *replies, double score)
{
    char plain[DECIMAL_TEXT_BYTES], *text;
    int resp3 = replies->proto == 3, size, done;
    if (!replies->proto)
        return 1;
    if ((size = format_double(plain, score, resp3)))
        return put_double_text(replies, plain, size);
    text = PyOS_double_to_string(score, resp3 ? 'r' : 'g', resp3 ? 0 : 17, 0, NULL);
    done = text && put_double_text(replies, text, (Py_ssize_t)strlen(text));
    PyMem_Free(text);
    return done;
}
