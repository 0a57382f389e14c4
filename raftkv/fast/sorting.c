/* A merge sort of strings that stops at the wanted number, and lets other threads run. plain_sorting.py documents it. */
#include "containers/iteration.h"
#include "containers/table.h"
#include "handlers.h"
#include "module.h"

typedef struct {
    uint64_t key; /* decides most comparisons, without reading a string */
    size_t index;
} Item;

typedef struct {
    PyObject *elements, *texts; /* private lists; `texts` is NULL unless the keys are strings */
    size_t wanted, steps;
    int is_descending;
} Sort;

/* None comes before all strings. */
static inline int compare_at(PyObject *strings, const Item *one, const Item *other)
{
    PyObject *first = PyList_GET_ITEM(strings, one->index), *second = PyList_GET_ITEM(strings, other->index);
    if (first == Py_None || second == Py_None)
        return (second == Py_None) - (first == Py_None);
    return compare_elements(element_of_bytes(first), element_of_bytes(second));
}

static int wins_tie(const Sort *sort, const Item *one, const Item *other)
{
    int order = sort->texts ? compare_at(sort->texts, one, other) : 0;
    order = order ? order : compare_at(sort->elements, one, other);
    return sort->is_descending ? order > 0 : order < 0;
}

/* Put the first `wanted` of `count` items in order at the start of `to`. Both arrays begin with the same items. Return
 * false on an exception. The depth of this recursion is the logarithm of `count`. */
static int sort_items(Sort *sort, Item *to, Item *from, size_t count)
{
    size_t half = count / 2;
    const Item *left = from, *middle = from + half, *right = middle, *end = from + count, *full = to + Py_MIN(count, sort->wanted);
    if ((half > 1 && !sort_items(sort, from, to, half)) || (count - half > 1 && !sort_items(sort, from + half, to + half, count - half)))
        return 0;
    while (to < full && left < middle && right < end) {
        size_t takes_right = right->key == left->key ? wins_tie(sort, right, left) : right->key < left->key;
        *to++ = left[(right - left) & -takes_right]; /* a branch would be mispredicted half of the time */
        right += takes_right;
        left += !takes_right;
        if (!pause_after(&sort->steps))
            return 0;
    }
    memcpy(to, left < middle ? left : right, (full - to) * sizeof *to);
    return 1;
}

/* This and the next two return false on an exception. */
static inline int read_text_key(PyObject *given, uint64_t *key)
{
    Element text = EMPTY_ELEMENT;
    if (given != Py_None && !read_element(given, &text))
        return 0;
    *key = 0;
    for (int i = 0; i < Py_MIN(text.size, 8); i++)
        *key |= (uint64_t)(uint8_t)text.at[i] << (56 - 8 * i);
    return 1;
}

static inline int read_number_key(PyObject *given, PyObject *parse, uint64_t *key)
{
    Arg text = PyBytes_Check(given) ? (Arg){PyBytes_AS_STRING(given), PyBytes_GET_SIZE(given)} : (Arg){"", 0};
    long long whole;
    double number = 0;
    if (text.size && number_in(&text, &whole)) {
        number = (double)whole;
    } else if (given != Py_None && !plain_decimal(&text, &number)) {
        PyObject *parsed = PyObject_CallOneArg(parse, given);
        number = parsed ? PyFloat_AsDouble(parsed) : -1;
        Py_XDECREF(parsed);
    }
    *key = score_key(number);
    return number != -1 || !PyErr_Occurred();
}

static int read_items(Sort *sort, Item *items, size_t count, PyObject *keys, PyObject *parse)
{
    PyObject *rest = PyObject_GetIter(keys);
    int done = rest != NULL;
    for (size_t i = 0; done && i < count; i++) {
        PyObject *given = PyIter_Next(rest);
        Element element;
        uint64_t key = 0;
        if (!given && !PyErr_Occurred())
            PyErr_SetString(PyExc_ValueError, "there are fewer keys than elements");
        done = given && read_element(PyList_GET_ITEM(sort->elements, i), &element) &&
               (parse == Py_None ? read_text_key(given, &key) : read_number_key(given, parse, &key)) && pause_after(&sort->steps);
        items[i] = items[count + i] = (Item){sort->is_descending ? ~key : key, i};
        Py_XDECREF(given);
    }
    Py_XDECREF(rest);
    return done;
}

static PyObject *sorted_list(Sort *sort, PyObject *keys, PyObject *parse)
{
    size_t count = PyList_GET_SIZE(sort->elements);
    Item *items = PyMem_Malloc(2 * count * sizeof *items);
    PyObject *sorted;
    if (!items)
        return PyErr_NoMemory();
    sorted = read_items(sort, items, count, keys, parse) && sort_items(sort, items, items + count, count) ? PyList_New(0) : NULL;
    for (size_t i = 0; sorted && i < Py_MIN(count, sort->wanted); i++)
        if (PyList_Append(sorted, PyList_GET_ITEM(sort->elements, items[i].index)) || !pause_after(&sort->steps))
            Py_CLEAR(sorted);
    PyMem_Free(items);
    return sorted;
}

PyObject *sort_strings(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *elements, *keys = Py_None, *parse = Py_None, *sorted;
    Py_ssize_t wanted;
    Sort sort = {0};
    if (!PyArg_ParseTuple(args, "On|OOp", &elements, &wanted, &keys, &parse, &sort.is_descending) || !(sort.elements = PySequence_List(elements)))
        return NULL;
    sort.wanted = Py_MAX(wanted, 0);
    if (keys == Py_None)
        keys = sort.elements;
    else if (parse == Py_None)
        keys = sort.texts = PySequence_List(keys);
    sorted = keys ? sorted_list(&sort, keys, parse) : NULL;
    Py_XDECREF(sort.texts);
    Py_DECREF(sort.elements);
    return sorted;
}
