/* Batched socket I/O for many clients. Commands go from the kernel to the database and back without a Python
 * object for any argument. */
#include "module.h"
#include "scan.h"
#include <errno.h>
#include <structmember.h>
#include <sys/socket.h>

#ifndef MSG_NOSIGNAL /* older versions of macOS; Python ignores SIGPIPE */
#define MSG_NOSIGNAL 0
#endif

enum {
    ARENA_BYTES = 256 * 1024, /* bytes received before they are turned into objects */
    RECEIVE_MIN = 16 * 1024,  /* the least free space with which a socket is read */
    BATCHES_MAX = 8,          /* open at the same time */
    BATCH_BYTES = 64 * 1024,  /* see plain.py */
    BATCH_COMMANDS = 1024,
};

/* ---------------------------------------------------------------- client state */
typedef struct {
    PyObject_HEAD
    PyObject *owner, *lane, *permit, *last_command, *tls;
    long long commands;
    double last_interaction;
    int socket;
    char in_flight, input_pending, drained;
} ClientSocket;

static PyObject *client_new(PyTypeObject *type, PyObject *Py_UNUSED(args), PyObject *Py_UNUSED(kwds))
{
    ClientSocket *client = (ClientSocket *)type->tp_alloc(type, 0);
    if (client) {
        client->socket = -1;
        client->drained = 1;
    }
    return (PyObject *)client;
}

static int client_traverse(ClientSocket *client, visitproc visit, void *arg)
{
    Py_VISIT(client->owner);
    Py_VISIT(client->lane);
    Py_VISIT(client->permit);
    Py_VISIT(client->tls);
    Py_VISIT(client->last_command);
    return 0;
}

static int client_clear(ClientSocket *client)
{
    Py_CLEAR(client->owner);
    Py_CLEAR(client->lane);
    Py_CLEAR(client->permit);
    Py_CLEAR(client->tls);
    Py_CLEAR(client->last_command);
    return 0;
}

static void client_dealloc(ClientSocket *client)
{
    PyObject_GC_UnTrack(client);
    client_clear(client);
    Py_TYPE(client)->tp_free((PyObject *)client);
}

static PyMemberDef CLIENT_MEMBERS[] = {
    {"owner", T_OBJECT, offsetof(ClientSocket, owner), 0, NULL},
    {"lane", T_OBJECT, offsetof(ClientSocket, lane), 0, NULL},
    {"permit", T_OBJECT, offsetof(ClientSocket, permit), 0, NULL},
    {"last_command", T_OBJECT, offsetof(ClientSocket, last_command), 0, NULL},
    {"tls", T_OBJECT, offsetof(ClientSocket, tls), 0, NULL},
    {"commands", T_LONGLONG, offsetof(ClientSocket, commands), 0, NULL},
    {"last_interaction", T_DOUBLE, offsetof(ClientSocket, last_interaction), 0, NULL},
    {"socket", T_INT, offsetof(ClientSocket, socket), 0, NULL},
    {"in_flight", T_BOOL, offsetof(ClientSocket, in_flight), 0, NULL},
    {"input_pending", T_BOOL, offsetof(ClientSocket, input_pending), 0, NULL},
    {"drained", T_BOOL, offsetof(ClientSocket, drained), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject ClientSocketType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast._fast.ClientSocket",
    .tp_basicsize = sizeof(ClientSocket),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC,
    .tp_new = client_new,
    .tp_traverse = (traverseproc)client_traverse,
    .tp_clear = (inquiry)client_clear,
    .tp_dealloc = (destructor)client_dealloc,
    .tp_members = CLIENT_MEMBERS,
};

/* ---------------------------------------------------------------- TLS */
static int has_tls(const ClientSocket *client)
{
    return client->tls && client->tls != Py_None;
}

/* Call the TLS transport's `decrypt` or `encrypt` method on the data. */
static PyObject *apply_cipher(const ClientSocket *client, PyObject *method, PyObject *data)
{
    PyObject *created = PyObject_CallMethodOneArg(client->tls, method, data);
    if (created && !PyBytes_CheckExact(created)) {
        Py_CLEAR(created);
        PyErr_SetString(PyExc_TypeError, "the cipher must return bytes");
    }
    return created;
}

/* Return the TLS records of each reply that can be sent at once, and None for the others. All are encrypted before the
 * first is sent, because the cipher would find the CPU caches cold between two system calls. */
static PyObject *records_of(PyObject *clients, PyObject *replies)
{
    PyObject *all = PyList_New(0);
    for (Py_ssize_t i = 0; all && i < PyList_GET_SIZE(replies) && i < PyList_GET_SIZE(clients); i++) {
        ClientSocket *client = (ClientSocket *)PyList_GET_ITEM(clients, i);
        int wanted = PyObject_TypeCheck(client, &ClientSocketType) && has_tls(client) && client->socket >= 0 && client->drained;
        PyObject *one = wanted ? apply_cipher(client, name_encrypt, PyList_GET_ITEM(replies, i)) : Py_NewRef(Py_None);
        if (!one || PyList_Append(all, one))
            Py_CLEAR(all);
        Py_XDECREF(one);
    }
    return all;
}

/* Send TLS records. The unsent rest goes to the transport, as a partial record cannot be handed back as plain text. */
static int send_records(ClientSocket *client, PyObject *records)
{
    const char *data = PyBytes_AS_STRING(records);
    Py_ssize_t size = PyBytes_GET_SIZE(records), sent = send(client->socket, data, size, MSG_DONTWAIT | MSG_NOSIGNAL);
    PyObject *rest, *done;
    if (sent == size)
        return 1;
    sent = Py_MAX(sent, 0);
    client->drained = 0;
    rest = PyBytes_FromStringAndSize(data + sent, size - sent);
    done = rest ? PyObject_CallMethod(client->tls, "write_records", "O", rest) : NULL;
    Py_XDECREF(rest);
    Py_XDECREF(done);
    return done != NULL;
}

/* ---------------------------------------------------------------- receive */
typedef struct {
    int socket;
    Py_ssize_t size; /* 0 if no data is available, -1 if the connection is closed */
} Arrival;

/* Read sockets from index `at` while the arena has space. Touches no Python object, so it runs without the GIL. */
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

/* Clients that share a batching key (`lane`), each with its input as one row. Each kind is batched apart. The
 * references are borrowed from the batch's tuple in Classifier.found. */
typedef struct {
    PyObject *lane, *clients, *rows, *sizes, *counts;
    Py_ssize_t bytes, commands;
    int kind;
    /* Most rows have the same command, which is added to `counts` only once. Its name is borrowed, as in a Summary. */
    PyObject *repeated;
    Py_ssize_t repeats;
} CommandBatch;

typedef struct {
    PyObject *clients, *table, *found, *others;
    Py_ssize_t arg_bytes_max;
    int batch_count;
    CommandBatch batches[BATCHES_MAX];
} Classifier;

static int close_batch(const CommandBatch *batch) { return !batch->repeated || add_count(batch->counts, batch->repeated, batch->repeats); }

/* Return the batch that has room for a row. NULL if too many are open, or with an exception. */
static CommandBatch *batch_for(Classifier *all, PyObject *lane, int kind, Py_ssize_t bytes, Py_ssize_t commands)
{
    CommandBatch *one = all->batches, *end = one + all->batch_count;
    PyObject *created;
    int failed;
    while (one < end && (one->lane != lane || one->kind != kind))
        one++;
    if (one < end && one->bytes + bytes <= BATCH_BYTES && one->commands + commands <= BATCH_COMMANDS)
        return one;
    if (one == all->batches + BATCHES_MAX || (one < end && !close_batch(one)))
        return NULL;
    created = TUPLE_OF(Py_NewRef(lane), PyList_New(0), PyList_New(0), PyList_New(0), PyLong_FromLong(kind), PyDict_New());
    failed = !created || PyList_Append(all->found, created);
    Py_XDECREF(created);
    if (failed)
        return NULL;
    *one = (CommandBatch){.lane = lane, .clients = PyTuple_GET_ITEM(created, 1), .rows = PyTuple_GET_ITEM(created, 2),
                          .sizes = PyTuple_GET_ITEM(created, 3), .counts = PyTuple_GET_ITEM(created, 5), .kind = kind};
    all->batch_count += one == end;
    return one;
}

/* Return the row for input that is data commands, or one session request of an unrestricted user. NULL for any other
 * input, or with an exception. */
static PyObject *row_of(PyObject *input, const Rules *rules, Summary *summary)
{
    const char *start = PyBytes_AS_STRING(input), *at = start, *end = at + PyBytes_GET_SIZE(input);
    PyObject *request;
    scan_commands(&at, end, rules, summary);
    if (summary->count || PyErr_Occurred())
        return at == end ? Py_NewRef(input) : NULL;
    if ((rules->permit && rules->permit != Py_None) || read_bare(&at, end, "MULTI"))
        return NULL;
    request = read_group(&at, end, rules, summary);
    summary->kind = SESSION;
    if (at < end)
        Py_CLEAR(request);
    return request;
}

/* Return a row with the user's rights attached to its scripts. NULL if it must not join a batch, or with an exception.
 * The connection accounts for the added bytes, so the row has to find a batch. */
static PyObject *with_rights(const Classifier *all, const ClientSocket *client, PyObject *row, int kind)
{
    PyObject *wrapped;
    if (kind != WRITE || all->batch_count == BATCHES_MAX || !client->owner)
        return NULL;
    wrapped = PyObject_CallMethod(client->owner, "row_with_rights", "O", row);
    if (wrapped && !PyBytes_CheckExact(wrapped)) {
        Py_CLEAR(wrapped);
        PyErr_SetString(PyExc_TypeError, "a row must be bytes");
    }
    return wrapped;
}

/* Count the commands of a row. Return false with an exception. */
static inline int count_row(CommandBatch *batch, const Summary *row)
{
    if (row->distinct != 1 || (batch->repeated && batch->repeated != row->names[0]))
        return summary_tally(row, batch->counts);
    batch->repeated = row->names[0];
    batch->repeats += row->times[0];
    return 1;
}

/* Add the client's input to a batch if it may run at once. Return whether it was added; the caller must check for an
 * exception. */
static int join_batch(Classifier *all, ClientSocket *client, PyObject *input, double now)
{
    const Rules rules = {all->arg_bytes_max, client->permit, all->table};
    Summary summary;
    CommandBatch *batch;
    PyObject *row, *size;
    Py_ssize_t bytes;
    int joined;
    if (all->table == Py_None || !client->lane || client->lane == Py_None || client->in_flight ||
        !(row = row_of(input, &rules, &summary)))
        return 0;
    if (summary.needs_rights) {
        Py_SETREF(row, with_rights(all, client, row, summary.kind));
        if (!(input = row))
            return 0;
    }
    bytes = PyBytes_GET_SIZE(input);
    batch = batch_for(all, client->lane, summary.kind, bytes, summary.count);
    size = batch ? PyLong_FromSsize_t(summary.count) : NULL;
    joined = size && !PyList_Append(batch->clients, (PyObject *)client) && !PyList_Append(batch->rows, row) &&
             !PyList_Append(batch->sizes, size) && count_row(batch, &summary);
    Py_XDECREF(size);
    Py_DECREF(row);
    if (!joined)
        return 0;
    batch->bytes += bytes;
    batch->commands += summary.count;
    client->in_flight = 1;
    client->commands += summary.count;
    client->last_interaction = now;
    Py_XSETREF(client->last_command, Py_NewRef(summary.kind == SESSION ? name_session_run : summary.last));
    return 1;
}

static int classify_arrival(Classifier *all, const Arrival *arrival, const char *data, double now)
{
    PyObject *socket = PyLong_FromLong(arrival->socket), *created = NULL, *pair = NULL;
    ClientSocket *client = socket ? (ClientSocket *)Py_XNewRef(PyDict_GetItemWithError(all->clients, socket)) : NULL;
    int sorted = 0;
    created = arrival->size < 0 ? Py_NewRef(Py_None) : PyBytes_FromStringAndSize(data, arrival->size);
    if (created && client && PyObject_TypeCheck(client, &ClientSocketType) && arrival->size > 0) {
        if (has_tls(client))
            Py_SETREF(created, apply_cipher(client, name_decrypt, created));
        sorted = created && join_batch(all, client, created, now);
    }
    if (!sorted && created && socket && !PyErr_Occurred()) {
        pair = PyTuple_Pack(2, socket, created);
        sorted = pair && !PyList_Append(all->others, pair);
    }
    Py_XDECREF(pair);
    Py_XDECREF(created);
    Py_XDECREF(client);
    Py_XDECREF(socket);
    return sorted;
}

/* Convert poll events to an array that the caller must free. Return NULL with an exception if they are malformed. */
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
            PyErr_SetString(PyExc_TypeError, "an event must be a (socket, mask) tuple");
    }
    if (!PyErr_Occurred())
        return found;
    PyMem_Free(found);
    return NULL;
}

static int read_all(Classifier *all, Arrival *arrivals, Py_ssize_t count, char *arena, double now)
{
    for (Py_ssize_t at = 0, read; at < count; at = read) {
        const char *data = arena;
        Py_BEGIN_ALLOW_THREADS
        read = receive(arrivals, at, count, arena);
        Py_END_ALLOW_THREADS
        for (; at < read; at++) {
            if (!classify_arrival(all, &arrivals[at], data, now))
                return 0;
            data += Py_MAX(arrivals[at].size, 0);
        }
    }
    for (int i = 0; i < all->batch_count; i++)
        if (!close_batch(&all->batches[i]))
            return 0;
    return 1;
}

PyObject *read_sockets(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *events, *found = NULL;
    Classifier all;
    Arrival *arrivals;
    char *arena;
    double now;
    if (!PyArg_ParseTuple(args, "O!O!ndO", &PyList_Type, &events, &PyDict_Type, &all.clients, &all.arg_bytes_max, &now,
                          &all.table) ||
        !(arrivals = arrivals_of(events)))
        return NULL;
    all.batch_count = 0;
    all.found = PyList_New(0);
    all.others = PyList_New(0);
    arena = PyMem_RawMalloc(ARENA_BYTES);
    if (!arena)
        PyErr_NoMemory();
    else if (all.found && all.others && read_all(&all, arrivals, PyList_GET_SIZE(events), arena, now))
        found = PyTuple_Pack(2, all.found, all.others);
    Py_XDECREF(all.found);
    Py_XDECREF(all.others);
    PyMem_RawFree(arena);
    PyMem_Free(arrivals);
    return found;
}

/* ---------------------------------------------------------------- reply */
PyObject *write_replies(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *clients, *replies, *left, *records = NULL;
    if (!PyArg_ParseTuple(args, "O!O!", &PyList_Type, &clients, &PyList_Type, &replies) || !(left = PyList_New(0)))
        return NULL;
    for (Py_ssize_t i = 0; left && i < PyList_GET_SIZE(replies) && i < PyList_GET_SIZE(clients); i++) {
        ClientSocket *client = (ClientSocket *)PyList_GET_ITEM(clients, i);
        PyObject *reply = PyList_GET_ITEM(replies, i), *place;
        Py_ssize_t sent = 0;
        if (!PyObject_TypeCheck(client, &ClientSocketType) || !PyBytes_CheckExact(reply)) {
            PyErr_SetString(PyExc_TypeError, "write_replies(sockets, replies)");
            Py_CLEAR(left);
            break;
        }
        client->in_flight = 0;
        if (has_tls(client)) {
            PyObject *own = records || (records = records_of(clients, replies)) ? PyList_GetItem(records, i) : NULL;
            if (!own || (own != Py_None && !send_records(client, own))) {
                Py_CLEAR(left);
                break;
            }
            sent = own == Py_None ? 0 : PyBytes_GET_SIZE(reply);
        } else if (client->socket >= 0 && client->drained)
            sent = send(client->socket, PyBytes_AS_STRING(reply), PyBytes_GET_SIZE(reply), MSG_DONTWAIT | MSG_NOSIGNAL);
        if (sent == PyBytes_GET_SIZE(reply) && client->drained && !client->input_pending)
            continue;
        place = Py_BuildValue("(nn)", i, Py_MAX(sent, 0));
        if (!place || PyList_Append(left, place))
            Py_CLEAR(left);
        Py_XDECREF(place);
    }
    Py_XDECREF(records);
    return left;
}
