/* Entry points for the ctypes callbacks of libpq.py that preserve a pending Python exception.
 *
 * A driver can call libpq while it raises an exception, for example to free a connection that has failed.
 * A ctypes callback would then fail, and clear that exception.
 */
#include <errno.h>

/* From Python's stable ABI, so that no header is needed. */
int PyGILState_Ensure(void);
void PyGILState_Release(int state);
void PyErr_Fetch(void **type, void **value, void **traceback);
void PyErr_Restore(void *type, void *value, void *traceback);

/* Each redirected function has at most 5 arguments, all of which are passed in integer registers. */
typedef long (*function)(long, long, long, long, long);

#define FOR_EACH(X) X(0) X(1) X(2) X(3) X(4) X(5) X(6) X(7) X(8) X(9) X(10) X(11) X(12) X(13) X(14) X(15) X(16)
#define NO_CALLBACK(index) 0,
#define NAME(index) enter_##index,
#define DEFINE(index) \
    static long enter_##index(long a, long b, long c, long d, long e) { return enter(index, a, b, c, d, e); }

function callbacks[] = {FOR_EACH(NO_CALLBACK)};

static long enter(int index, long a, long b, long c, long d, long e) {
    void *type, *value, *traceback;
    int state = PyGILState_Ensure();
    PyErr_Fetch(&type, &value, &traceback);
    long result = callbacks[index](a, b, c, d, e);
    int error = errno;
    PyErr_Restore(type, value, traceback);
    PyGILState_Release(state);
    errno = error;
    return result;
}

FOR_EACH(DEFINE)

const function trampolines[] = {FOR_EACH(NAME)};
const long trampoline_count = sizeof trampolines / sizeof *trampolines;
