/* Many sockets at once: what clients have sent, and the answers. Single commands, which is what most clients send, so get
 * from the kernel to the dicts and back without an object that only passes them on. */
#ifndef RAFTKV_SOCKETS_H
#define RAFTKV_SOCKETS_H

#include "permits.h"

#include <errno.h>
#include <structmember.h>
#include <sys/socket.h>

enum {
    ARENA_BYTES = 256 * 1024, /* received before objects are made of it */
    RECEIVE_MIN = 16 * 1024,  /* no socket is read with less room than that */
    CROWDS_MAX = 8,
};

/* ---------------------------------------------------------------- seats */
typedef struct {
    PyObject_HEAD
    PyObject *owner, *lane, *permit, *last_command, *tls;
    long long commands;
    double last_interaction;
    int socket;
    char under_way, waits, clear;
} Seat;

static PyObject *seat_new(PyTypeObject *type, PyObject *Py_UNUSED(args), PyObject *Py_UNUSED(kwds))
{
    Seat *seat = (Seat *)type->tp_alloc(type, 0);
    if (seat) {
        seat->socket = -1;
        seat->clear = 1;
    }
    return (PyObject *)seat;
}

static int seat_traverse(Seat *seat, visitproc visit, void *arg)
{
    Py_VISIT(seat->owner);
    Py_VISIT(seat->lane);
    Py_VISIT(seat->permit);
    Py_VISIT(seat->tls);
    Py_VISIT(seat->last_command);
    return 0;
}

static int seat_clear(Seat *seat)
{
    Py_CLEAR(seat->owner);
    Py_CLEAR(seat->lane);
    Py_CLEAR(seat->permit);
    Py_CLEAR(seat->tls);
    Py_CLEAR(seat->last_command);
    return 0;
}

static void seat_dealloc(Seat *seat)
{
    PyObject_GC_UnTrack(seat);
    seat_clear(seat);
    Py_TYPE(seat)->tp_free((PyObject *)seat);
}

static PyMemberDef SEAT_MEMBERS[] = {
    {"owner", T_OBJECT, offsetof(Seat, owner), 0, NULL},
    {"lane", T_OBJECT, offsetof(Seat, lane), 0, NULL},
    {"permit", T_OBJECT, offsetof(Seat, permit), 0, NULL},
    {"last_command", T_OBJECT, offsetof(Seat, last_command), 0, NULL},
    {"tls", T_OBJECT, offsetof(Seat, tls), 0, NULL},
    {"commands", T_LONGLONG, offsetof(Seat, commands), 0, NULL},
    {"last_interaction", T_DOUBLE, offsetof(Seat, last_interaction), 0, NULL},
    {"socket", T_INT, offsetof(Seat, socket), 0, NULL},
    {"under_way", T_BOOL, offsetof(Seat, under_way), 0, NULL},
    {"waits", T_BOOL, offsetof(Seat, waits), 0, NULL},
    {"clear", T_BOOL, offsetof(Seat, clear), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyTypeObject SeatType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast._fast.Seat",
    .tp_basicsize = sizeof(Seat),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC,
    .tp_new = seat_new,
    .tp_traverse = (traverseproc)seat_traverse,
    .tp_clear = (inquiry)seat_clear,
    .tp_dealloc = (destructor)seat_dealloc,
    .tp_members = SEAT_MEMBERS,
};

/* ---------------------------------------------------------------- TLS */
static PyObject *name_decrypt, *name_encrypt;

static int has_tls(const Seat *seat)
{
    return seat->tls && seat->tls != Py_None;
}

/* What `decrypt` or `encrypt` makes of the data. */
static PyObject *ciphered(const Seat *seat, PyObject *method, PyObject *data)
{
    PyObject *made = PyObject_CallMethodOneArg(seat->tls, method, data);
    if (made && !PyBytes_CheckExact(made)) {
        Py_CLEAR(made);
        PyErr_SetString(PyExc_TypeError, "a cipher gives bytes");
    }
    return made;
}

/* The records for each reply that can leave at once by TLS, else None. All are made before the first is sent: between two
 * system calls, the cipher would find the processor's caches cold. */
static PyObject *records_of(PyObject *seats, PyObject *replies)
{
    PyObject *all = PyList_New(0);
    for (Py_ssize_t i = 0; all && i < PyList_GET_SIZE(replies) && i < PyList_GET_SIZE(seats); i++) {
        Seat *seat = (Seat *)PyList_GET_ITEM(seats, i);
        int wanted = PyObject_TypeCheck(seat, &SeatType) && has_tls(seat) && seat->socket >= 0 && seat->clear;
        PyObject *one = wanted ? ciphered(seat, name_encrypt, PyList_GET_ITEM(replies, i)) : Py_NewRef(Py_None);
        if (!one || PyList_Append(all, one))
            Py_CLEAR(all);
        Py_XDECREF(one);
    }
    return all;
}

/* What the socket does not take goes to the transport: half a record cannot be handed back as plain text. */
static int send_records(Seat *seat, PyObject *records)
{
    const char *data = PyBytes_AS_STRING(records);
    Py_ssize_t size = PyBytes_GET_SIZE(records), sent = send(seat->socket, data, size, MSG_DONTWAIT | MSG_NOSIGNAL);
    PyObject *rest, *done;
    if (sent == size)
        return 1;
    sent = Py_MAX(sent, 0);
    seat->clear = 0;
    rest = PyBytes_FromStringAndSize(data + sent, size - sent);
    done = rest ? PyObject_CallMethod(seat->tls, "write_records", "O", rest) : NULL;
    Py_XDECREF(rest);
    Py_XDECREF(done);
    return done != NULL;
}

/* ---------------------------------------------------------------- receive */
typedef struct {
    int socket;
    Py_ssize_t size; /* 0 if there is nothing now, -1 at the end of the connection */
} Arrival;

/* Read sockets from `at` on, as long as there is room. Needs no object, so that other threads may run. */
static Py_ssize_t receive(Arrival *arrivals, Py_ssize_t at, Py_ssize_t count, char *arena)
{
    Py_ssize_t used = 0;
    for (; at < count && ARENA_BYTES - used >= RECEIVE_MIN; at++) {
        ssize_t size = recv(arrivals[at].socket, arena + used, ARENA_BYTES - used, MSG_DONTWAIT);
        int later = size < 0 && (errno == EAGAIN || errno == EWOULDBLOCK || errno == EINTR);
        arrivals[at].size = size > 0 ? size : later ? 0 : -1;
        used += Py_MAX(size, 0);
    }
    return at;
}

/* Clients in the same lane that have each sent one command, all of which read, or some of which write. */
typedef struct {
    PyObject *lane, *seats, *rows;
    int writes, counts[COUNT];
} Crowd;

typedef struct {
    PyObject *clients, *others;
    Py_ssize_t word_bytes_max;
    int direct, crowded;
    Crowd crowds[CROWDS_MAX];
} Sorting;

static Crowd *crowd_of(Sorting *all, PyObject *lane, int writes)
{
    Crowd *one = all->crowds;
    for (; one < all->crowds + all->crowded; one++)
        if (one->lane == lane && one->writes == writes)
            return one;
    if (all->crowded == CROWDS_MAX)
        return NULL;
    memset(one, 0, sizeof *one);
    one->writes = writes;
    one->seats = PyList_New(0);
    one->rows = PyList_New(0);
    one->lane = Py_NewRef(lane);
    all->crowded++;
    return one->seats && one->rows ? one : NULL;
}

/* Whether a client may have this command done without a look at anything else. */
static Crowd *way_of(Sorting *all, const Seat *seat, const char *data, Py_ssize_t size, const Command **command)
{
    Word words[WORDS_MAX];
    int given, writes;
    const char *at = data;
    if (!all->direct || !seat->lane || !PyTuple_CheckExact(seat->lane) || seat->under_way)
        return NULL;
    *command = read_command(&at, data + size, all->word_bytes_max, words, &given);
    if (!*command || at != data + size || !permits(seat->permit, names[*command - COMMANDS], words, given))
        return NULL;
    writes = (*command)->writes != 0;
    /* (database, RESP version, whether writes may go there) */
    if (PyTuple_GET_SIZE(seat->lane) != 3 || (writes && PyTuple_GET_ITEM(seat->lane, 2) != Py_True))
        return NULL;
    return crowd_of(all, seat->lane, writes);
}

static int sort_arrival(Sorting *all, const Arrival *arrival, const char *data, double now)
{
    PyObject *socket = PyLong_FromLong(arrival->socket), *made = NULL, *pair = NULL;
    Seat *seat = socket ? (Seat *)Py_XNewRef(PyDict_GetItemWithError(all->clients, socket)) : NULL;
    const Command *command = NULL;
    Crowd *crowd = NULL;
    int sorted = 0;
    made = arrival->size < 0 ? Py_NewRef(Py_None) : PyBytes_FromStringAndSize(data, arrival->size);
    if (made && seat && PyObject_TypeCheck(seat, &SeatType) && arrival->size > 0) {
        if (has_tls(seat))
            Py_SETREF(made, ciphered(seat, name_decrypt, made));
        if (made && PyBytes_GET_SIZE(made))
            crowd = way_of(all, seat, PyBytes_AS_STRING(made), PyBytes_GET_SIZE(made), &command);
    }
    if (made && crowd) {
        sorted = !PyList_Append(crowd->seats, (PyObject *)seat) && !PyList_Append(crowd->rows, made);
        crowd->counts[command - COMMANDS]++;
        seat->under_way = 1;
        seat->commands++;
        seat->last_interaction = now;
        Py_XSETREF(seat->last_command, Py_NewRef(names[command - COMMANDS]));
    } else if (made && socket && !PyErr_Occurred()) {
        pair = PyTuple_Pack(2, socket, made);
        sorted = pair && !PyList_Append(all->others, pair);
    }
    Py_XDECREF(pair);
    Py_XDECREF(made);
    Py_XDECREF(seat);
    Py_XDECREF(socket);
    return sorted;
}

static PyObject *crowd_object(const Crowd *one)
{
    PyObject *counts = tally(one->counts);
    return counts ? Py_BuildValue("(OOOON)", one->lane, one->seats, one->rows, one->writes ? Py_True : Py_False, counts)
                  : NULL;
}

static PyObject *sorted_object(Sorting *all)
{
    PyObject *crowds = PyList_New(0);
    for (int i = 0; crowds && i < all->crowded; i++) {
        PyObject *one = crowd_object(&all->crowds[i]);
        if (!one || PyList_Append(crowds, one))
            Py_CLEAR(crowds);
        Py_XDECREF(one);
    }
    return crowds ? Py_BuildValue("(NO)", crowds, all->others) : NULL;
}

/* What epoll found, as file descriptors; NULL with an exception if it is anything else. To be freed. */
static Arrival *arrivals_of(PyObject *events)
{
    Py_ssize_t count = PyList_GET_SIZE(events);
    Arrival *found = PyMem_New(Arrival, count + 1);
    if (!found)
        return (Arrival *)PyErr_NoMemory();
    for (Py_ssize_t i = 0; i < count && !PyErr_Occurred(); i++) {
        PyObject *event = PyList_GET_ITEM(events, i);
        if (PyTuple_CheckExact(event) && PyTuple_GET_SIZE(event) == 2)
            found[i].socket = (int)PyLong_AsLong(PyTuple_GET_ITEM(event, 0));
        else
            PyErr_SetString(PyExc_TypeError, "an event is a socket and a mask");
    }
    if (!PyErr_Occurred())
        return found;
    PyMem_Free(found);
    return NULL;
}

static int take_all(Sorting *all, Arrival *arrivals, Py_ssize_t count, char *arena, double now)
{
    for (Py_ssize_t at = 0, read; at < count; at = read) {
        const char *data = arena;
        Py_BEGIN_ALLOW_THREADS
        read = receive(arrivals, at, count, arena);
        Py_END_ALLOW_THREADS
        for (; at < read; at++) {
            if (!sort_arrival(all, &arrivals[at], data, now))
                return 0;
            data += Py_MAX(arrivals[at].size, 0);
        }
    }
    return 1;
}

static PyObject *take_arrivals(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *events, *found = NULL;
    Sorting all = {0};
    Arrival *arrivals;
    char *arena;
    double now;
    if (!PyArg_ParseTuple(args, "O!O!ndp", &PyList_Type, &events, &PyDict_Type, &all.clients, &all.word_bytes_max, &now,
                          &all.direct) ||
        !(arrivals = arrivals_of(events)))
        return NULL;
    all.others = PyList_New(0);
    arena = PyMem_RawMalloc(ARENA_BYTES);
    if (!arena)
        PyErr_NoMemory();
    else if (all.others && take_all(&all, arrivals, PyList_GET_SIZE(events), arena, now))
        found = sorted_object(&all);
    for (int i = 0; i < all.crowded; i++) {
        Py_XDECREF(all.crowds[i].lane);
        Py_XDECREF(all.crowds[i].seats);
        Py_XDECREF(all.crowds[i].rows);
    }
    Py_XDECREF(all.others);
    PyMem_RawFree(arena);
    PyMem_Free(arrivals);
    return found;
}

/* ---------------------------------------------------------------- answer */
static PyObject *answer(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *seats, *replies, *left, *records = NULL;
    if (!PyArg_ParseTuple(args, "O!O!", &PyList_Type, &seats, &PyList_Type, &replies) || !(left = PyList_New(0)))
        return NULL;
    for (Py_ssize_t i = 0; left && i < PyList_GET_SIZE(replies) && i < PyList_GET_SIZE(seats); i++) {
        Seat *seat = (Seat *)PyList_GET_ITEM(seats, i);
        PyObject *reply = PyList_GET_ITEM(replies, i), *place;
        Py_ssize_t sent = 0;
        if (!PyObject_TypeCheck(seat, &SeatType) || !PyBytes_CheckExact(reply)) {
            PyErr_SetString(PyExc_TypeError, "answer(seats, replies)");
            Py_CLEAR(left);
            break;
        }
        seat->under_way = 0;
        if (has_tls(seat)) {
            PyObject *own = records || (records = records_of(seats, replies)) ? PyList_GetItem(records, i) : NULL;
            if (!own || (own != Py_None && !send_records(seat, own))) {
                Py_CLEAR(left);
                break;
            }
            sent = own == Py_None ? 0 : PyBytes_GET_SIZE(reply);
        } else if (seat->socket >= 0 && seat->clear)
            sent = send(seat->socket, PyBytes_AS_STRING(reply), PyBytes_GET_SIZE(reply), MSG_DONTWAIT | MSG_NOSIGNAL);
        if (sent == PyBytes_GET_SIZE(reply) && !seat->waits)
            continue;
        place = Py_BuildValue("(nn)", i, Py_MAX(sent, 0));
        if (!place || PyList_Append(left, place))
            Py_CLEAR(left);
        Py_XDECREF(place);
    }
    Py_XDECREF(records);
    return left;
}

#endif
