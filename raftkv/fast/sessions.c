#include "sessions.h"
#include "database.h"

int find_new_request(const Sessions *all, PyObject *run, NewRequest *one)
{
    long long sequence, acknowledged, before, used_ms, ttl_ms, now_ms = natural_of(all->now_ms);
    if (now_ms < 0 || !(one->id = borrow_attr(run, name_session)) || !PyBytes_CheckExact(one->id) ||
        !(one->session = PyDict_GetItemWithError(all->by_id, one->id)) ||
        (sequence = natural_of(one->sequence = borrow_attr(run, name_sequence))) < 0 ||
        (acknowledged = natural_of(one->acknowledged = borrow_attr(run, name_acknowledged))) < 0 ||
        (before = natural_of(borrow_attr(one->session, name_acknowledged))) < 0 ||
        (used_ms = natural_of(borrow_attr(one->session, name_used_ms))) < 0 ||
        (ttl_ms = natural_of(borrow_attr(one->session, name_ttl_ms))) < 0 ||
        !(one->replies = borrow_attr(one->session, name_replies)) || !PyDict_CheckExact(one->replies))
        return 0;
    one->newly_acknowledged = acknowledged > before ? acknowledged : 0;
    return now_ms - used_ms < ttl_ms && sequence > Py_MAX(acknowledged, before) &&
           PyDict_GET_SIZE(one->replies) < all->replies_max && !PyDict_Contains(one->replies, one->sequence);
}

static int discard_acknowledged(const NewRequest *one)
{
    PyObject *sequences = PyDict_Keys(one->replies);
    int failed = !sequences;
    for (Py_ssize_t i = 0; !failed && i < PyList_GET_SIZE(sequences); i++) {
        long long sequence = natural_of(PyList_GET_ITEM(sequences, i));
        if (sequence >= 0 && sequence <= one->newly_acknowledged)
            failed = PyDict_DelItem(one->replies, PyList_GET_ITEM(sequences, i));
    }
    Py_XDECREF(sequences);
    return !failed && !PyObject_SetAttr(one->session, name_acknowledged, one->acknowledged);
}

/* Make the session the most recently used one. */
static int renew_session(const Sessions *all, const NewRequest *one)
{
    PyObject *session = Py_NewRef(one->session);
    int failed = PyDict_DelItem(all->by_id, one->id) || PyDict_SetItem(all->by_id, one->id, session) ||
                 PyObject_SetAttr(session, name_used_ms, all->now_ms);
    Py_DECREF(session);
    return !failed;
}

PyObject *record_request(const Sessions *all, const NewRequest *one, const Replies *reply, long long proto)
{
    int is_nil = reply->size == 5 && !memcmp(reply->bytes, "$-1", 3);
    PyObject *resp2 = PyBytes_FromStringAndSize(reply->bytes, reply->size);
    PyObject *resp3 = resp2 && is_nil ? PyBytes_FromString("_\r\n") : Py_XNewRef(resp2);
    PyObject *result = resp3 ? PyTuple_Pack(2, proto == 3 ? resp3 : resp2, proto == 2 ? resp2 : resp3) : NULL;
    PyObject *kept = !result      ? NULL
                     : proto == 2 ? Py_BuildValue("(Oy)", resp2, "")
                     : proto == 3 ? Py_BuildValue("(yO)", "", resp3)
                                  : Py_NewRef(result);
    if (!kept || !renew_session(all, one) || (one->newly_acknowledged && !discard_acknowledged(one)) ||
        PyDict_SetItem(one->replies, one->sequence, kept))
        Py_CLEAR(result);
    Py_XDECREF(kept);
    Py_XDECREF(resp3);
    Py_XDECREF(resp2);
    return result;
}
