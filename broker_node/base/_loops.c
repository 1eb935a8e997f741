/* The functions of broker_node/base/loops.py in C. Change both together: tests/base/test_loops.py
 * compares them. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>
#include <structmember.h>
#ifdef __x86_64__
#include <immintrin.h>
#endif

#define SUBJECT_BYTES_MAX 1024 /* longer ones are rare: the parser reads them */
#define SIZE_DIGITS_MAX 9
#define MESSAGE_TABLE 3 /* see Table in broker_node/storage/interface.py */
#define KEY_BYTES 17    /* of a MESSAGE row: mailbox u64, tier u8, msg_id u64 */
#define PREFIX_BYTES 5  /* see broker_node/storage/records.py */
#define MESSAGE_BYTES 24
#define MSG_ID_BYTES_MAX 256
#define TRACE_BYTES 55
#define REPLY_BYTES_MAX 100 /* of a reply frame, without its subject and subscription id */

static PyObject *publish_type;         /* mq9.nats.frames.Publish */
static PyTypeObject *stored_type;      /* mq9.protocol.message.StoredMessage */
static PyTypeObject *fetched_type;     /* mq9.protocol.message.Fetched */
static PyObject *plain_idempotency_id; /* of mq9.protocol.headers */
static PyObject *empty;                /* b"" */
static PyObject *field_names[3];       /* reply, header, payload */
static PyObject *route_names[3];       /* command, argument, owner_hash */
static PyObject *subject_name, *batch_name, *message_table;
static PyObject *summary_names[2]; /* last, total */
static uint32_t crc_tables[8][256];
#ifdef __x86_64__
static int has_folding; /* the processor multiplies polynomials */
#endif

/* --- Helpers ---------------------------------------------------------------------------------- */

typedef struct {
    const char *start;
    Py_ssize_t size;
} Span;

/* Reads a word that ends with a space. The result is empty if there is none, or if it contains
 * other bytes than a subject. */
static Span read_word(const char *at, const char *end) {
    Span word = {at, 0};
    while (at < end && at - word.start <= SUBJECT_BYTES_MAX &&
           ((unsigned char)*at > ' ' && *at != 0x7f))
        at++;
    if (at < end && *at == ' ' && at - word.start <= SUBJECT_BYTES_MAX) word.size = at - word.start;
    return word;
}

/* Reads a number, and moves `at` behind it. Returns -1 if there is none. */
static Py_ssize_t read_size(const char **at, const char *end) {
    const char *start = *at;
    Py_ssize_t size = 0;
    while (*at < end && **at >= '0' && **at <= '9' && *at - start <= SIZE_DIGITS_MAX)
        size = size * 10 + (*(*at)++ - '0');
    return *at == start || *at - start > SIZE_DIGITS_MAX ? -1 : size;
}

static uint32_t crc32_by_table(uint32_t crc, const unsigned char *data, Py_ssize_t size) {
    crc = ~crc;
    for (; size >= 8; data += 8, size -= 8) {
        uint32_t low = crc ^ ((uint32_t)data[0] | (uint32_t)data[1] << 8 | (uint32_t)data[2] << 16 |
                              (uint32_t)data[3] << 24);
        crc = crc_tables[7][low & 255] ^ crc_tables[6][low >> 8 & 255] ^
              crc_tables[5][low >> 16 & 255] ^ crc_tables[4][low >> 24] ^ crc_tables[3][data[4]] ^
              crc_tables[2][data[5]] ^ crc_tables[1][data[6]] ^ crc_tables[0][data[7]];
    }
    while (size--) crc = crc >> 8 ^ crc_tables[0][(crc ^ *data++) & 255];
    return ~crc;
}

#ifdef __x86_64__
/* Replaces 16 bytes at a time by 16 others with the same checksum, until the table needs to process
 * only the last ones: "Fast CRC Computation for Generic Polynomials Using PCLMULQDQ Instruction",
 * Intel 2009. This takes a quarter of the time. */
__attribute__((target("pclmul"))) static uint32_t
crc32_by_folding(uint32_t crc, const unsigned char *data, Py_ssize_t size) {
    const __m128i powers = _mm_set_epi64x(
        0x0ccaa009e, 0x1751997d0); /* x^(128-32) and x^(128+32) modulo the polynomial, reflected */
    __m128i folded =
        _mm_xor_si128(_mm_loadu_si128((const __m128i *)data), _mm_cvtsi32_si128((int)~crc));
    for (data += 16, size -= 16; size >= 16; data += 16, size -= 16) {
        __m128i low = _mm_clmulepi64_si128(folded, powers, 0x00),
                high = _mm_clmulepi64_si128(folded, powers, 0x11);
        folded = _mm_xor_si128(_mm_xor_si128(low, high), _mm_loadu_si128((const __m128i *)data));
    }
    unsigned char rest[16];
    _mm_storeu_si128((__m128i *)rest, folded);
    return crc32_by_table(crc32_by_table(~0u, rest, 16), data, size);
}
#endif

static uint32_t crc32_of(uint32_t crc, const unsigned char *data, Py_ssize_t size) {
#ifdef __x86_64__
    if (has_folding && size >= 32) return crc32_by_folding(crc, data, size);
#endif
    return crc32_by_table(crc, data, size);
}

static void make_crc_tables(void) {
#ifdef __x86_64__
    has_folding = __builtin_cpu_supports("pclmul");
#endif
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int bit = 0; bit < 8; bit++) crc = crc & 1 ? crc >> 1 ^ 0xedb88320u : crc >> 1;
        crc_tables[0][byte] = crc;
    }
    for (int table = 1; table < 8; table++)
        for (int byte = 0; byte < 256; byte++)
            crc_tables[table][byte] =
                crc_tables[table - 1][byte] >> 8 ^ crc_tables[0][crc_tables[table - 1][byte] & 255];
}

static char *put_big_endian(char *at, uint64_t number) {
    for (int shift = 56; shift >= 0; shift -= 8) *at++ = (char)(number >> shift);
    return at;
}

static char *put_little_endian(char *at, uint64_t number, int bytes) {
    for (; bytes--; number >>= 8) *at++ = (char)number;
    return at;
}

static char *put_bytes(char *at, const char *data, Py_ssize_t size) {
    memcpy(at, data, size);
    return at + size;
}

static char *put_decimal(char *at, uint64_t number) {
    char digits[20];
    int count = 0;
    do digits[count++] = (char)('0' + number % 10);
    while (number /= 10);
    while (count) *at++ = digits[--count];
    return at;
}

/* Where instances of a class with slots have some attributes. Reading them there takes a tenth of
 * the time of PyObject_GetAttr. */
typedef struct {
    const char *names[16]; /* up to NULL */
    Py_ssize_t offsets[16];
    PyObject *type; /* the class for which the offsets are valid */
} Slots;

#define SLOT(slots, object, index) (*(PyObject **)((char *)(object) + (slots).offsets[index]))

/* Afterwards, SLOT finds each of these attributes of the object. Returns -1 with an exception if
 * one is missing. */
static int find_slots(Slots *slots, PyObject *object) {
    PyObject *type = (PyObject *)Py_TYPE(object);
    if (type != slots->type) {
        Py_CLEAR(slots->type);
        for (int i = 0; slots->names[i]; i++) {
            PyObject *found = PyObject_GetAttrString(type, slots->names[i]);
            if (!found) return -1;
            int is_slot = Py_IS_TYPE(found, &PyMemberDescr_Type) &&
                          ((PyMemberDescrObject *)found)->d_member->type == T_OBJECT_EX &&
                          PyObject_TypeCheck(object, PyDescr_TYPE(found));
            if (is_slot) slots->offsets[i] = ((PyMemberDescrObject *)found)->d_member->offset;
            Py_DECREF(found);
            if (!is_slot)
                return PyErr_Format(PyExc_TypeError, "%s is no slot of %R", slots->names[i], type),
                       -1;
        }
        slots->type = Py_NewRef(type);
    }
    for (int i = 0; slots->names[i]; i++)
        if (!SLOT(*slots, object, i))
            return PyErr_Format(PyExc_AttributeError, "%s is not set", slots->names[i]), -1;
    return 0;
}

static Slots publish_slots = {{"reply", "header", "payload", "subject"}};

/* Reads the fields of a Publish: reply, header, payload. Returns new references, or -1 with an
 * exception. */
static int read_fields(PyObject *message, PyObject *fields[3]) {
    if (find_slots(&publish_slots, message)) return -1;
    for (int i = 0; i < 3; i++)
        if (!PyBytes_CheckExact(SLOT(publish_slots, message, i)))
            return PyErr_Format(PyExc_TypeError, "the fields of a message must be bytes"), -1;
    for (int i = 0; i < 3; i++) fields[i] = Py_NewRef(SLOT(publish_slots, message, i));
    return 0;
}

static PyObject *new_record(PyObject *key, const char *body, Py_ssize_t size) {
    PyObject *row = PyBytes_FromStringAndSize(NULL, PREFIX_BYTES + size);
    if (!row) return NULL;
    uint32_t crc =
        crc32_of(0, (const unsigned char *)PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key));
    PyBytes_AS_STRING(row)[0] = 1;
    put_bytes(put_little_endian(PyBytes_AS_STRING(row) + 1,
                                crc32_of(crc, (const unsigned char *)body, size), 4),
              body, size);
    return row;
}

/* Takes both references, which can be NULL. Returns the size of the value, or -1 with an exception.
 */
static Py_ssize_t put_row(PyObject *rows, PyObject *key, PyObject *value) {
    Py_ssize_t size = !key || !value || PyDict_SetItem(rows, key, value) ? -1
                      : value == Py_None                                 ? 0
                                                                         : PyBytes_GET_SIZE(value);
    Py_XDECREF(key);
    Py_XDECREF(value);
    return size;
}

/* --- with_checksum ---------------------------------------------------------------------------- */

static PyObject *with_checksum(PyObject *module, PyObject *const *arguments, Py_ssize_t count) {
    Py_buffer body;
    if (count != 2 || !PyBytes_Check(arguments[0]))
        return PyErr_Format(PyExc_TypeError, "with_checksum needs a key and a payload");
    if (PyObject_GetBuffer(arguments[1], &body, PyBUF_SIMPLE)) return NULL;
    PyObject *row = new_record(arguments[0], body.buf, body.len);
    PyBuffer_Release(&body);
    return row;
}

/* --- read_publications ------------------------------------------------------------------------ */

typedef struct {
    Span subject, reply, header, payload;
    const char *end;
} Frame;

/* Reads one complete PUB or HPUB. Returns 0 if there is anything else. */
static int read_frame(const char *at, const char *end, Py_ssize_t header_max,
                      Py_ssize_t payload_max, Frame *frame) {
    int has_header = at < end && *at == 'H';
    at += has_header;
    if (end - at < 4 || memcmp(at, "PUB ", 4)) return 0;
    frame->subject = read_word(at + 4, end);
    if (!frame->subject.size) return 0;
    at = frame->subject.start + frame->subject.size + 1;
    /* The subject of the reply is optional: if the last word is missing, the first one was a size.
     */
    frame->reply = read_word(at, end);
    int words = 1 + has_header;
    Py_ssize_t sizes[2] = {0, 0};
    const char *after_reply = frame->reply.size ? at + frame->reply.size + 1 : at;
    for (int has_reply = frame->reply.size > 0; has_reply >= 0; has_reply--) {
        const char *next = has_reply ? after_reply : at;
        int word = 0;
        for (; word < words; word++) {
            sizes[word] = read_size(&next, end);
            if (sizes[word] < 0 || next >= end || (word + 1 < words && *next++ != ' ')) break;
        }
        if (word == words && end - next >= 2 && next[0] == '\r' && next[1] == '\n') {
            if (!has_reply) frame->reply.size = 0;
            at = next + 2;
            Py_ssize_t size = sizes[words - 1], header_size = has_header ? sizes[0] : 0;
            if (header_size > size || header_size > header_max || size > payload_max ||
                end - at < size + 2)
                return 0;
            if (at[size] != '\r' || at[size + 1] != '\n') return 0;
            if (header_size && (header_size < 12 || memcmp(at, "NATS/1.0", 8) ||
                                memcmp(at + header_size - 4, "\r\n\r\n", 4)))
                return 0;
            frame->header = (Span){at, header_size};
            frame->payload = (Span){at + header_size, size - header_size};
            frame->end = at + size + 2;
            return 1;
        }
    }
    return 0;
}

static PyObject *to_bytes(Span span) {
    return span.size ? PyBytes_FromStringAndSize(span.start, span.size) : Py_NewRef(empty);
}

static PyObject *new_publish(PyObject *subject, const Frame *frame) {
    PyObject *fields[4] = {subject, to_bytes(frame->reply), to_bytes(frame->header),
                           to_bytes(frame->payload)};
    PyObject *message = fields[1] && fields[2] && fields[3]
                            ? PyObject_Vectorcall(publish_type, fields, 4, NULL)
                            : NULL;
    for (int i = 1; i < 4; i++) Py_XDECREF(fields[i]);
    return message;
}

/* Whether the subject is that of a SEND. Those to different mailboxes are one burst. */
static int is_send(Span subject) {
    static const char prefix[] = "$mq9.AI.MSG.SEND.";
    return subject.size > (Py_ssize_t)sizeof prefix - 1 &&
           !memcmp(subject.start, prefix, sizeof prefix - 1);
}

static int is_no_command(Span subject) {
    return subject.size < 5 || memcmp(subject.start, "$mq9.", 5);
}

/* Subjects can differ if `may_differ` is true for both. */
static PyObject *read_burst(PyObject *arguments, int (*may_differ)(Span)) {
    PyObject *data;
    Py_ssize_t position, header_max, payload_max, count_max;
    if (!PyArg_ParseTuple(arguments, "Snnnn", &data, &position, &header_max, &payload_max,
                          &count_max))
        return NULL;
    const char *start = PyBytes_AS_STRING(data), *end = start + PyBytes_GET_SIZE(data);
    if (position < 0 || position > end - start)
        return PyErr_Format(PyExc_ValueError, "position %zd is outside of the data", position);
    PyObject *messages = PyList_New(0), *subject = NULL;
    const char *at = start + position;
    Span first = {NULL, 0};
    Frame frame;
    while (messages && PyList_GET_SIZE(messages) < count_max &&
           read_frame(at, end, header_max, payload_max, &frame)) {
        if (!subject) {
            first = frame.subject;
            subject = to_bytes(first);
        } else if (frame.subject.size != first.size ||
                   memcmp(frame.subject.start, first.start, first.size)) {
            if (!(is_send(first) && is_send(frame.subject)) &&
                !(may_differ(first) && may_differ(frame.subject)))
                break;
            Py_XDECREF(subject);
            first = frame.subject;
            subject = to_bytes(first);
        }
        PyObject *message = subject ? new_publish(subject, &frame) : NULL;
        if (!message || PyList_Append(messages, message)) Py_CLEAR(messages);
        Py_XDECREF(message);
        at = frame.end;
    }
    Py_XDECREF(subject);
    return messages ? Py_BuildValue("Nn", messages, (Py_ssize_t)(at - start)) : NULL;
}

static PyObject *read_publications(PyObject *module, PyObject *arguments) {
    return read_burst(arguments, is_send);
}

static PyObject *read_mixed(PyObject *module, PyObject *arguments) {
    return read_burst(arguments, is_no_command);
}

/* --- count_plain ------------------------------------------------------------------------------ */

/* Moves `at` behind the text if it is there, and returns whether it is. */
static int skip_text(const char **at, const char *end, const char *text) {
    Py_ssize_t size = (Py_ssize_t)strlen(text);
    int is_there = end - *at >= size && !memcmp(*at, text, size);
    if (is_there) *at += size;
    return is_there;
}

/* The same for the line of a trace. */
static void skip_trace(const char **at, const char *end) {
    const char *next = *at;
    int count = 0;
    if (!skip_text(&next, end, "traceparent: ")) return;
    for (; next < end &&
           (*next == '-' || (*next >= '0' && *next <= '9') || (*next >= 'a' && *next <= 'f'));
         next++)
        count++;
    if (count == TRACE_BYTES && skip_text(&next, end, "\r\n")) *at = next;
}

/* The idempotency id in a header that matches USUAL_SEND (mq9/protocol/headers.py); empty for other
 * headers. */
static Span read_only_id(PyObject *header) {
    const char *at = PyBytes_AS_STRING(header), *end = at + PyBytes_GET_SIZE(header);
    Span none = {at, 0};
    if (!skip_text(&at, end, "NATS/1.0\r\n")) return none;
    skip_trace(&at, end);
    if (!skip_text(&at, end, "mq9-msg-id: ")) return none;
    Span id = {at, 0};
    for (; at < end && *at > ' ' && *at <= '~'; at++) id.size++;
    if (id.size > MSG_ID_BYTES_MAX || !skip_text(&at, end, "\r\n")) return none;
    skip_trace(&at, end);
    return skip_text(&at, end, "\r\n") && at == end ? id : none;
}

static PyObject *count_plain(PyObject *module, PyObject *arguments) {
    PyObject *messages;
    Py_ssize_t position, bytes_left, size = 0, count = 0;
    if (!PyArg_ParseTuple(arguments, "O!nn", &PyList_Type, &messages, &position, &bytes_left))
        return NULL;
    Py_ssize_t left = PyList_GET_SIZE(messages) - position;
    if (position < 0 || left < 0)
        return PyErr_Format(PyExc_ValueError, "there is no message %zd", position);
    PyObject *ends = PyBytes_FromStringAndSize(NULL, left);
    if (!ends) return NULL;
    Span first = {"", 0}; /* the id of the first message */
    for (; count < left; count++) {
        PyObject *fields[3];
        if (read_fields(PyList_GET_ITEM(messages, position + count), fields)) {
            Py_DECREF(ends);
            return NULL;
        }
        Py_ssize_t reply_size = PyBytes_GET_SIZE(fields[0]),
                   header_size = PyBytes_GET_SIZE(fields[1]);
        Py_ssize_t plain_size = header_size + PyBytes_GET_SIZE(fields[2]);
        Span id = header_size ? read_only_id(fields[1]) : (Span){"", 0};
        for (int field = 0; field < 3; field++)
            Py_DECREF(fields[field]); /* the message still has its header */
        if ((header_size && !id.size) || plain_size > bytes_left - size) break;
        if (!count) first = id;
        if (id.size != first.size || (id.size && memcmp(id.start, first.start, id.size - 1))) break;
        if (id.size) PyBytes_AS_STRING(ends)[count] = id.start[id.size - 1];
        size += PREFIX_BYTES + MESSAGE_BYTES + plain_size + reply_size;
    }
    if (_PyBytes_Resize(&ends, first.size ? count : 0)) return NULL;
    return Py_BuildValue("nny#N", count, size, first.start, first.size ? first.size - 1 : 0, ends);
}

/* --- pack_messages ---------------------------------------------------------------------------- */

/* The record of one message: see pack_plain_message in broker_node/storage/records.py. */
static PyObject *pack_record(Span key, uint64_t create_ms, PyObject *fields[3]) {
    Py_ssize_t reply_size = PyBytes_GET_SIZE(fields[0]), header_size = PyBytes_GET_SIZE(fields[1]);
    Py_ssize_t body_size = MESSAGE_BYTES + header_size + reply_size + PyBytes_GET_SIZE(fields[2]);
    if (reply_size > UINT16_MAX || header_size > UINT16_MAX)
        return PyErr_Format(PyExc_OverflowError, "a header or a subject is longer than %d bytes",
                            UINT16_MAX);
    PyObject *record = PyBytes_FromStringAndSize(NULL, PREFIX_BYTES + body_size);
    if (!record) return NULL;
    char *body = PyBytes_AS_STRING(record) + PREFIX_BYTES,
         *at = put_little_endian(body, create_ms, 8);
    at = put_little_endian(at, 0, 8);
    at = put_little_endian(at, (uint64_t)header_size, 2);
    at = put_little_endian(at, 0, 4);
    at = put_little_endian(at, (uint64_t)reply_size, 2);
    at = put_bytes(at, PyBytes_AS_STRING(fields[1]), header_size);
    at = put_bytes(at, PyBytes_AS_STRING(fields[0]), reply_size);
    put_bytes(at, PyBytes_AS_STRING(fields[2]), PyBytes_GET_SIZE(fields[2]));
    uint32_t crc = crc32_of(crc32_of(0, (const unsigned char *)key.start, key.size),
                            (const unsigned char *)body, body_size);
    PyBytes_AS_STRING(record)[0] = 1;
    put_little_endian(PyBytes_AS_STRING(record) + 1, crc, 4);
    return record;
}

static PyObject *pack_messages(PyObject *module, PyObject *arguments) {
    PyObject *rows, *messages;
    unsigned long long mailbox, first_id, create_ms;
    unsigned char tier;
    if (!PyArg_ParseTuple(arguments, "O!KbKKO!", &PyDict_Type, &rows, &mailbox, &tier, &first_id,
                          &create_ms, &PyList_Type, &messages))
        return NULL;
    Py_ssize_t size = 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(messages); i++) {
        char key[KEY_BYTES];
        PyObject *fields[3];
        put_big_endian(key, mailbox)[0] = (char)tier;
        put_big_endian(key + 9, first_id + (uint64_t)i);
        if (read_fields(PyList_GET_ITEM(messages, i), fields)) return NULL;
        PyObject *row_key = PyBytes_FromStringAndSize(key, KEY_BYTES),
                 *record = pack_record((Span){key, KEY_BYTES}, create_ms, fields);
        for (int field = 0; field < 3; field++) Py_DECREF(fields[field]);
        int is_stored = row_key && record && !PyDict_SetItem(rows, row_key, record);
        if (is_stored) size += PyBytes_GET_SIZE(record);
        Py_XDECREF(row_key);
        Py_XDECREF(record);
        if (!is_stored) return NULL;
    }
    return PyLong_FromSsize_t(size);
}

static PyObject *pack_plain_message(PyObject *module, PyObject *arguments) {
    PyObject *key, *fields[3];
    unsigned long long create_ms;
    if (!PyArg_ParseTuple(arguments, "SKSSS", &key, &create_ms, &fields[1], &fields[0], &fields[2]))
        return NULL;
    return pack_record((Span){PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key)}, create_ms, fields);
}

/* --- pack_states ------------------------------------------------------------------------------ */

#define TIERS 4
#define NORMAL 2

/* Reads the number in an attribute, or returns -1 with an exception. */
static int read_number(PyObject *object, PyObject *name, uint64_t *number) {
    PyObject *value = PyObject_GetAttr(object, name);
    *number = value ? PyLong_AsUnsignedLongLong(value) : 0;
    Py_XDECREF(value);
    return PyErr_Occurred() ? -1 : 0;
}

/* The attributes of a mailbox: first its numbers. */
enum {
    ID,
    LAST_ID,
    SIZE_BYTES,
    DELAYED,
    LAST_MS,
    EXPIRES_MS,
    STAGED_OPS,
    COUNTS,
    ADDRESS,
    BACKEND,
    DEFINITION,
    IS_STATE_DIRTY,
    ACCEPTS_BURSTS
};
static Slots mailbox_slots = {{"id", "last_id", "size_bytes", "delayed", "last_ms", "expires_ms",
                               "staged_ops", "counts", "address", "backend", "definition",
                               "is_state_dirty", "accepts_bursts"}};

/* Reads the numbers of a mailbox, and behind them its counts. Returns -1 with an exception if it is
 * none. */
static int read_counters(PyObject *mailbox, uint64_t numbers[COUNTS + TIERS]) {
    if (find_slots(&mailbox_slots, mailbox)) return -1;
    PyObject *counts = SLOT(mailbox_slots, mailbox, COUNTS);
    if (!PyList_CheckExact(counts) || PyList_GET_SIZE(counts) != TIERS ||
        !PyBytes_CheckExact(SLOT(mailbox_slots, mailbox, ADDRESS)))
        return PyErr_Format(PyExc_TypeError, "a mailbox has other fields"), -1;
    for (int i = 0; i < COUNTS + TIERS; i++) {
        PyObject *number =
            i < COUNTS ? SLOT(mailbox_slots, mailbox, i) : PyList_GET_ITEM(counts, i - COUNTS);
        /* The first function is much faster. */
        numbers[i] =
            sizeof(size_t) == 8 ? PyLong_AsSize_t(number) : PyLong_AsUnsignedLongLong(number);
        if (numbers[i] == UINT64_MAX && PyErr_Occurred()) return -1;
    }
    return 0;
}

/* Adds the row of one mailbox. Returns the size of its key and value, or -1 with an exception. */
static Py_ssize_t pack_state(PyObject *rows, PyObject *mailbox) {
    uint64_t numbers[COUNTS + TIERS];
    char key[8];
    if (read_counters(mailbox, numbers)) return -1;
    PyObject *address = SLOT(mailbox_slots, mailbox, ADDRESS);
    Py_ssize_t body_size = 8 * (TIERS + 4) + PyBytes_GET_SIZE(address);
    PyObject *row = PyBytes_FromStringAndSize(NULL, PREFIX_BYTES + body_size);
    if (!row) return -1;
    put_big_endian(key, numbers[ID]);
    char *body = PyBytes_AS_STRING(row) + PREFIX_BYTES,
         *at = put_little_endian(body, numbers[LAST_ID], 8);
    for (int tier = 0; tier < TIERS; tier++) at = put_little_endian(at, numbers[COUNTS + tier], 8);
    for (int i = SIZE_BYTES; i <= LAST_MS; i++) at = put_little_endian(at, numbers[i], 8);
    put_bytes(at, PyBytes_AS_STRING(address), PyBytes_GET_SIZE(address));
    PyBytes_AS_STRING(row)[0] = 1;
    put_little_endian(
        PyBytes_AS_STRING(row) + 1,
        crc32_of(crc32_of(0, (unsigned char *)key, 8), (unsigned char *)body, body_size), 4);
    return put_row(rows, PyBytes_FromStringAndSize(key, 8), row) < 0 ? -1
                                                                     : 8 + PREFIX_BYTES + body_size;
}

static PyObject *pack_states(PyObject *module, PyObject *arguments) {
    PyObject *rows, *mailboxes;
    if (!PyArg_ParseTuple(arguments, "O!O!", &PyDict_Type, &rows, &PyList_Type, &mailboxes))
        return NULL;
    Py_ssize_t total = 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(mailboxes); i++) {
        Py_ssize_t size = pack_state(rows, PyList_GET_ITEM(mailboxes, i));
        if (size < 0) return NULL;
        total += size;
    }
    return PyLong_FromSsize_t(total);
}

/* --- stage_part ------------------------------------------------------------------------------- */

#define ID_ENTRY_BYTES                                                                             \
    25 /* see ENTRY and ENTRIES_MAX in broker_node/mailbox/idempotency.py */
#define ID_ENTRIES_MAX 128

static Slots definition_slots = {{"owner_hash"}};
enum { COMMIT, DIRTY_MAILBOXES, IN_MEMORY, IS_WRITABLE, CROWDED_BYTES };
static Slots backend_slots = {
    {"commit", "dirty_mailboxes", "in_memory", "is_writable", "crowded_bytes"}};
enum { TABLES, BYTES_STAGED };
static Slots batch_slots = {{"tables", "bytes_staged"}};

/* Where the messages are staged. All objects are own references; `backend` is NULL before the first
 * message. */
typedef struct {
    PyObject *backend, *batch, *rows, *dirty;
    PyObject *start, *entries; /* the entries of the ids that begin with `start` */
    uint64_t bytes_max, size;
} Part;

/* The arguments of stage_part, and its progress. Each function returns 1 to continue, 0 to stop,
 * and -1 with an exception. */
typedef struct {
    PyObject *find, *command, *entries_of, *active, *now, *mailboxes, *msg_ids;
    unsigned long long now_ms, until_ms, messages_max, bytes_max;
    Part part;
} Staging;

/* Replaces a reference by a new number. Returns -1 with an exception. */
static int set_number(PyObject **place, uint64_t number) {
    PyObject *value = PyLong_FromUnsignedLongLong(number);
    if (value) Py_SETREF(*place, value);
    return value ? 0 : -1;
}

static int begin_part(Staging *staging, PyObject *backend) {
    Part *part = &staging->part;
    if (find_slots(&backend_slots, backend)) return -1;
    if (SLOT(backend_slots, backend, IN_MEMORY) != Py_None ||
        SLOT(backend_slots, backend, IS_WRITABLE) != Py_True)
        return 0;
    part->backend = Py_NewRef(backend);
    part->dirty = Py_NewRef(SLOT(backend_slots, backend, DIRTY_MAILBOXES));
    part->bytes_max = Py_MIN(
        staging->bytes_max, PyLong_AsUnsignedLongLong(SLOT(backend_slots, backend, CROWDED_BYTES)));
    if (PyErr_Occurred() ||
        !(part->batch = PyObject_GetAttr(SLOT(backend_slots, backend, COMMIT), batch_name)))
        return -1;
    if (find_slots(&batch_slots, part->batch)) return -1;
    return (part->rows = PyObject_GetItem(SLOT(batch_slots, part->batch, TABLES), message_table))
               ? 1
               : -1;
}

static void clear_part(Part *part) {
    PyObject *objects[] = {part->backend, part->batch, part->rows,
                           part->dirty,   part->start, part->entries};
    for (size_t i = 0; i < Py_ARRAY_LENGTH(objects); i++) Py_XDECREF(objects[i]);
}

/* Adds to a number. Returns -1 with an exception. */
static int add_number(PyObject **place, uint64_t more) {
    uint64_t sum = PyLong_AsSize_t(*place) + more;
    return PyErr_Occurred() ? -1 : set_number(place, sum);
}

/* Adds the size of the records to their batch. */
static int end_part(Part *part) {
    if (!part->size) return 1;
    return find_slots(&batch_slots, part->batch) ||
                   add_number(&SLOT(batch_slots, part->batch, BYTES_STAGED), part->size)
               ? -1
               : 1;
}

/* In a time that does not depend on the content, because it is a secret. */
static int is_same_hash(PyObject *one, PyObject *other) {
    if (!PyBytes_CheckExact(one) || !PyBytes_CheckExact(other) ||
        PyBytes_GET_SIZE(one) != PyBytes_GET_SIZE(other))
        return 0;
    volatile char difference = 0;
    for (Py_ssize_t i = 0; i < PyBytes_GET_SIZE(one); i++)
        difference |= PyBytes_AS_STRING(one)[i] ^ PyBytes_AS_STRING(other)[i];
    return !difference;
}

/* Whether a client with this owner token may send a burst to the mailbox. */
static int is_open(PyObject *mailbox, PyObject *owner_hash) {
    if (find_slots(&mailbox_slots, mailbox)) return -1;
    PyObject *definition = SLOT(mailbox_slots, mailbox, DEFINITION);
    if (find_slots(&definition_slots, definition)) return -1;
    if (SLOT(mailbox_slots, mailbox, ACCEPTS_BURSTS) != Py_True) return 0;
    return owner_hash == Py_None || is_same_hash(SLOT(definition_slots, definition, 0), owner_hash);
}

/* Sets `mailbox` to a new reference or NULL, whatever the result is. */
static int find_mailbox(Staging *staging, PyObject *subject, PyObject **mailbox) {
    PyObject *route = PyObject_CallOneArg(staging->find, subject), *parts[3] = {NULL, NULL, NULL};
    int result = !route ? -1 : route != Py_None;
    for (int i = 0; i < 3 && result > 0; i++)
        if (!(parts[i] = PyObject_GetAttr(route, route_names[i]))) result = -1;
    *mailbox = result > 0 && parts[0] == staging->command
                   ? Py_XNewRef(PyDict_GetItemWithError(staging->active, parts[1]))
                   : NULL;
    if (result > 0) result = *mailbox ? is_open(*mailbox, parts[2]) : PyErr_Occurred() ? -1 : 0;
    for (int i = 0; i < 3; i++) Py_XDECREF(parts[i]);
    Py_XDECREF(route);
    return result;
}

/* mailbox_id << 8 | end, which can have more than 64 bits. */
static PyObject *new_id_key(uint64_t mailbox_id, char end) {
    if (!(mailbox_id >> 56))
        return PyLong_FromUnsignedLongLong(mailbox_id << 8 | (unsigned char)end);
    char digits[19] = {0};
    for (int i = 0; i < 18; i++)
        digits[i] = "0123456789abcdef"[(i < 16 ? mailbox_id >> (60 - 4 * i)
                                               : (uint64_t)end >> (68 - 4 * i)) &
                                       15];
    return PyLong_FromString(digits, NULL, 16);
}

/* Stages the idempotency id in this header, if there is nothing else, and the id is new. */
static int stage_id(Staging *staging, PyObject *mailbox, PyObject *header, uint64_t mailbox_id,
                    uint64_t msg_id) {
    Span id = read_only_id(header);
    if (!id.size--) return 0;
    Part *part = &staging->part;
    if (!part->start || PyBytes_GET_SIZE(part->start) != id.size ||
        memcmp(PyBytes_AS_STRING(part->start), id.start, id.size)) {
        Py_XSETREF(part->start, to_bytes(id));
        if (!part->start) return -1;
        Py_XSETREF(part->entries,
                   PyObject_CallFunctionObjArgs(staging->entries_of, mailbox, part->start, NULL));
        if (!part->entries) return -1;
    }
    if (!PyDict_CheckExact(part->entries) || PyDict_GET_SIZE(part->entries) >= ID_ENTRIES_MAX)
        return 0;
    char entry[ID_ENTRY_BYTES] = {id.start[id.size]};
    put_big_endian(put_big_endian(put_big_endian(entry + 1, msg_id), staging->until_ms),
                   mailbox_id);
    PyObject *key = new_id_key(mailbox_id, entry[0]),
             *value = key ? PyBytes_FromStringAndSize(entry, ID_ENTRY_BYTES) : NULL;
    PyObject *found = value ? PyDict_SetDefault(part->entries, key, value) : NULL;
    int result = found ? found == value : -1;
    Py_XDECREF(key);
    Py_XDECREF(value);
    return result;
}

static int stage_message(Staging *staging, PyObject *mailbox, PyObject *fields[3]) {
    uint64_t numbers[COUNTS + TIERS], size = PREFIX_BYTES + MESSAGE_BYTES;
    Part *part = &staging->part;
    if (read_counters(mailbox, numbers)) return -1;
    if (SLOT(mailbox_slots, mailbox, BACKEND) != part->backend) {
        int result = part->backend ? 0 : begin_part(staging, SLOT(mailbox_slots, mailbox, BACKEND));
        if (result <= 0) return result;
    }
    uint64_t msg_id = numbers[LAST_ID] + 1, messages = numbers[DELAYED];
    for (int i = 0; i < 3; i++) size += PyBytes_GET_SIZE(fields[i]);
    for (int tier = 0; tier < TIERS; tier++) messages += numbers[COUNTS + tier];
    if (numbers[EXPIRES_MS] <= staging->now_ms || numbers[LAST_MS] > staging->now_ms) return 0;
    /* `CapacityLimits.left` in broker_node/mailbox/capacity.py */
    if (messages >= staging->messages_max || numbers[SIZE_BYTES] + size > part->bytes_max) return 0;
    if (PyBytes_GET_SIZE(fields[1])) {
        int result = stage_id(staging, mailbox, fields[1], numbers[ID], msg_id);
        if (result <= 0) return result;
    }
    char key[KEY_BYTES];
    put_big_endian(key, numbers[ID])[0] = NORMAL;
    put_big_endian(key + 9, msg_id);
    if (put_row(part->rows, PyBytes_FromStringAndSize(key, KEY_BYTES),
                pack_record((Span){key, KEY_BYTES}, staging->now_ms, fields)) < 0)
        return -1;
    part->size += size;
    if (find_slots(&mailbox_slots, mailbox))
        return -1; /* again, because Python code has run meanwhile */
    PyObject *count = PyLong_FromUnsignedLongLong(numbers[COUNTS + NORMAL] + 1);
    if (!count || PyList_SetItem(SLOT(mailbox_slots, mailbox, COUNTS), NORMAL, count)) return -1;
    if (set_number(&SLOT(mailbox_slots, mailbox, LAST_ID), msg_id)) return -1;
    if (set_number(&SLOT(mailbox_slots, mailbox, SIZE_BYTES), numbers[SIZE_BYTES] + size))
        return -1;
    if (set_number(&SLOT(mailbox_slots, mailbox, STAGED_OPS), numbers[STAGED_OPS] + 1)) return -1;
    Py_SETREF(SLOT(mailbox_slots, mailbox, LAST_MS), Py_NewRef(staging->now));
    if (SLOT(mailbox_slots, mailbox, IS_STATE_DIRTY) == Py_False) {
        Py_SETREF(SLOT(mailbox_slots, mailbox, IS_STATE_DIRTY), Py_NewRef(Py_True));
        if (PyList_Append(part->dirty, mailbox)) return -1;
    }
    return PyList_Append(staging->mailboxes, mailbox) ||
                   PyList_Append(staging->msg_ids, SLOT(mailbox_slots, mailbox, LAST_ID))
               ? -1
               : 1;
}

static PyObject *stage_part(PyObject *module, PyObject *arguments) {
    Staging staging = {NULL};
    PyObject *burst;
    if (!PyArg_ParseTuple(arguments, "O!(OO)(OK)O!(KK)O!", &PyList_Type, &burst, &staging.find,
                          &staging.command, &staging.entries_of, &staging.until_ms, &PyDict_Type,
                          &staging.active, &staging.messages_max, &staging.bytes_max, &PyLong_Type,
                          &staging.now))
        return NULL;
    staging.now_ms = PyLong_AsUnsignedLongLong(staging.now);
    int has_lists = !PyErr_Occurred() && (staging.mailboxes = PyList_New(0)) &&
                    (staging.msg_ids = PyList_New(0));
    int result = has_lists ? 1 : -1;
    for (Py_ssize_t i = 0; result > 0 && i < PyList_GET_SIZE(burst); i++) {
        PyObject *message = PyList_GET_ITEM(burst, i), *fields[3], *mailbox;
        if ((result = read_fields(message, fields))) break;
        PyObject *subject = Py_NewRef(SLOT(publish_slots, message, 3));
        if ((result = find_mailbox(&staging, subject, &mailbox)) > 0)
            result = stage_message(&staging, mailbox, fields);
        for (int field = 0; field < 3; field++) Py_DECREF(fields[field]);
        Py_DECREF(subject);
        Py_XDECREF(mailbox);
    }
    PyObject *staged = result < 0 || end_part(&staging.part) < 0
                           ? NULL
                           : PyTuple_Pack(2, staging.mailboxes, staging.msg_ids);
    clear_part(&staging.part);
    Py_XDECREF(staging.mailboxes);
    Py_XDECREF(staging.msg_ids);
    return staged;
}

/* --- divide_sends ----------------------------------------------------------------------------- */

/* Sets the checksum of the address in a SEND. These functions return as those of stage_part do. */
static int hash_address(PyObject *find, PyObject *command, PyObject *subject, uint32_t *hash) {
    PyObject *route = PyObject_CallOneArg(find, subject), *parts[2] = {NULL, NULL};
    int result = !route ? -1 : route != Py_None;
    for (int i = 0; i < 2 && result > 0; i++)
        if (!(parts[i] = PyObject_GetAttr(route, route_names[i]))) result = -1;
    if (result > 0)
        result = parts[0] == command && PyBytes_CheckExact(parts[1]) &&
                 PyBytes_AS_STRING(parts[1])[0] != '$';
    if (result > 0)
        *hash = crc32_of(0, (const unsigned char *)PyBytes_AS_STRING(parts[1]),
                         PyBytes_GET_SIZE(parts[1]));
    for (int i = 0; i < 2; i++) Py_XDECREF(parts[i]);
    Py_XDECREF(route);
    return result;
}

static int has_only_id(PyObject *header) {
    if (!PyBytes_GET_SIZE(header) || read_only_id(header).size) return 1;
    PyObject *id = PyObject_CallOneArg(plain_idempotency_id, header);
    int result = !id ? -1 : id != Py_None;
    Py_XDECREF(id);
    return result;
}

static int add_to_shard(PyObject *parts, PyObject *shards, uint32_t hash, PyObject *message,
                        Py_ssize_t size) {
    if (!PyList_GET_SIZE(shards)) return 0;
    Py_ssize_t slot = hash % PyList_GET_SIZE(shards);
    PyObject *shard = PyList_GET_ITEM(shards, slot);
    if (!PyLong_CheckExact(shard) || PyLong_AsSsize_t(shard) < 0) return PyErr_Occurred() ? -1 : 0;
    PyObject *part = PyDict_GetItem(parts, shard);
    if (part)
        return add_number(PySequence_Fast_ITEMS(part) + 1, size) ||
                       PyList_Append(PyList_GET_ITEM(part, 2), message)
                   ? -1
                   : 1;
    part = Py_BuildValue("[nn[O]]", slot, size, message);
    int result = !part || PyDict_SetItem(parts, shard, part) ? -1 : 1;
    Py_XDECREF(part);
    return result;
}

static PyObject *divide_sends(PyObject *module, PyObject *arguments) {
    PyObject *burst, *find, *command, *shards;
    unsigned char same_min;
    Py_ssize_t capacity;
    if (!PyArg_ParseTuple(arguments, "O!(OO)O!bn", &PyList_Type, &burst, &find, &command,
                          &PyList_Type, &shards, &same_min, &capacity))
        return NULL;
    PyObject *messages = PyList_AsTuple(burst), *parts = messages ? PyDict_New() : NULL;
    int result = parts ? 1 : -1;
    for (Py_ssize_t i = 0; result > 0 && i < PyTuple_GET_SIZE(messages); i++) {
        PyObject *message = PyTuple_GET_ITEM(messages, i), *fields[3];
        PyObject *later = same_min && i + same_min <= PyTuple_GET_SIZE(messages)
                              ? PyTuple_GET_ITEM(messages, i + same_min - 1)
                              : Py_None;
        if ((result = read_fields(message, fields))) break;
        PyObject *subject = Py_NewRef(SLOT(publish_slots, message, 3));
        int is_same =
            Py_IS_TYPE(later, Py_TYPE(message)) && SLOT(publish_slots, later, 3) == subject;
        Py_ssize_t size = PyBytes_Size(subject);
        uint32_t hash = 0;
        result = size < 0 ? -1 : !is_same;
        for (int field = 0; field < 3; field++) size += PyBytes_GET_SIZE(fields[field]);
        if (result > 0) result = size > capacity ? 0 : hash_address(find, command, subject, &hash);
        if (result > 0) result = has_only_id(fields[1]);
        if (result > 0) result = add_to_shard(parts, shards, hash, message, size);
        if (result > 0) capacity -= size;
        for (int field = 0; field < 3; field++) Py_DECREF(fields[field]);
        Py_DECREF(subject);
    }
    Py_XDECREF(messages);
    if (result < 0) Py_CLEAR(parts);
    return parts;
}

/* --- write_replies ---------------------------------------------------------------------------- */

/* Whether a reply subject is `prefix` and one more token. */
static int has_prefix(PyObject *reply, PyObject *prefix) {
    Py_ssize_t size = PyBytes_GET_SIZE(prefix), rest = PyBytes_GET_SIZE(reply) - size;
    const char *subject = PyBytes_AS_STRING(reply);
    return rest > 0 && !memcmp(subject, PyBytes_AS_STRING(prefix), size) &&
           !memchr(subject + size, '.', rest) && !memchr(subject + size, '*', rest) &&
           !memchr(subject + size, '>', rest);
}

/* The payload of a reply. `buffer` has space for the one with this id. */
static Span put_reply(char *buffer, uint64_t msg_id) {
    char *end = put_bytes(buffer, "{\"error\":\"\"", 11);
    if (msg_id) end = put_decimal(put_bytes(end, ",\"msg_id\":", 10), msg_id);
    *end++ = '}';
    return (Span){buffer, end - buffer};
}

/* No Python code runs between the two loops, so the lists do not change. */
static PyObject *write_replies(PyObject *module, PyObject *arguments) {
    PyObject *prefix, *sid, *messages,
        *ids; /* ids: the first one, or a list of ids or of payloads */
    if (!PyArg_ParseTuple(arguments, "SSOO!", &prefix, &sid, &ids, &PyList_Type, &messages))
        return NULL;
    int is_list = PyList_CheckExact(ids);
    uint64_t msg_id = is_list ? 0 : PyLong_AsUnsignedLongLong(ids);
    if (PyErr_Occurred()) return NULL;
    Py_ssize_t count = PyList_GET_SIZE(messages), capacity = 0, size = 0,
               sid_size = PyBytes_GET_SIZE(sid);
    if (is_list && PyList_GET_SIZE(ids) != count)
        return PyErr_Format(PyExc_ValueError, "%zd messages have other ids", count);
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *message = PyList_GET_ITEM(messages, i);
        if (!Py_IS_TYPE(message, (PyTypeObject *)publish_type))
            return PyErr_Format(PyExc_TypeError, "a message must be a Publish");
        if (find_slots(&publish_slots, message)) return NULL;
        PyObject *reply = SLOT(publish_slots, message, 0);
        if (!PyBytes_CheckExact(reply) || !has_prefix(reply, prefix)) Py_RETURN_NONE;
        capacity += PyBytes_GET_SIZE(reply) + sid_size + REPLY_BYTES_MAX;
        if (is_list && PyBytes_CheckExact(PyList_GET_ITEM(ids, i)))
            capacity += PyBytes_GET_SIZE(PyList_GET_ITEM(ids, i));
    }
    PyObject *frames = PyBytes_FromStringAndSize(NULL, capacity);
    if (!frames) return NULL;
    char *at = PyBytes_AS_STRING(frames), buffer[50];
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *item = is_list ? PyList_GET_ITEM(ids, i) : NULL,
                 *reply = SLOT(publish_slots, PyList_GET_ITEM(messages, i), 0);
        Span payload = item && PyBytes_CheckExact(item)
                           ? (Span){PyBytes_AS_STRING(item), PyBytes_GET_SIZE(item)}
                           : put_reply(buffer, item ? PyLong_AsUnsignedLongLong(item) : msg_id);
        if (item && PyErr_Occurred()) {
            Py_DECREF(frames);
            return NULL;
        }
        msg_id += msg_id > 0; /* of the next message */
        at = put_bytes(at, "MSG ", 4);
        at = put_bytes(at, PyBytes_AS_STRING(reply), PyBytes_GET_SIZE(reply));
        *at++ = ' ';
        at = put_bytes(at, PyBytes_AS_STRING(sid), sid_size);
        *at++ = ' ';
        at = put_bytes(put_decimal(at, (uint64_t)payload.size), "\r\n", 2);
        at = put_bytes(put_bytes(at, payload.start, payload.size), "\r\n", 2);
        size += payload.size;
    }
    return _PyBytes_Resize(&frames, at - PyBytes_AS_STRING(frames))
               ? NULL
               : Py_BuildValue("Nn", frames, size);
}

/* --- write_messages --------------------------------------------------------------------------- */

static char *put_span(char *at, PyObject *bytes) {
    return put_bytes(at, PyBytes_AS_STRING(bytes), PyBytes_GET_SIZE(bytes));
}

static PyObject *write_messages(PyObject *module, PyObject *arguments) {
    PyObject *sid, *messages, *subject = NULL, *frames = NULL;
    int has_headers;
    if (!PyArg_ParseTuple(arguments, "SO!p", &sid, &PyList_Type, &messages, &has_headers))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(messages), capacity = 0, size = 0;
    PyObject *(*fields)[3] = PyMem_Calloc(count + 1, sizeof *fields);
    if (!fields) return PyErr_NoMemory();
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *message = PyList_GET_ITEM(messages, i);
        if (!subject && !(subject = PyObject_GetAttrString(message, "subject"))) goto end;
        if (!PyBytes_CheckExact(subject)) {
            PyErr_SetString(PyExc_TypeError, "the subject of a message must be bytes");
            goto end;
        }
        if (read_fields(message, fields[i])) goto end;
        for (int field = 0; field < 3; field++) capacity += PyBytes_GET_SIZE(fields[i][field]);
        capacity += PyBytes_GET_SIZE(subject) + PyBytes_GET_SIZE(sid) + REPLY_BYTES_MAX;
    }
    if (!(frames = PyBytes_FromStringAndSize(NULL, capacity))) goto end;
    char *at = PyBytes_AS_STRING(frames);
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *reply = fields[i][0], *header = fields[i][1], *payload = fields[i][2];
        Py_ssize_t header_size = PyBytes_GET_SIZE(header), payload_size = PyBytes_GET_SIZE(payload);
        size += header_size + payload_size;
        if (!has_headers) header_size = 0;
        if (header_size) *at++ = 'H';
        at = put_span(put_bytes(at, "MSG ", 4), subject);
        *at++ = ' ';
        at = put_span(at, sid);
        *at++ = ' ';
        if (PyBytes_GET_SIZE(reply)) {
            at = put_span(at, reply);
            *at++ = ' ';
        }
        if (header_size) {
            at = put_decimal(at, (uint64_t)header_size);
            *at++ = ' ';
        }
        at = put_bytes(put_decimal(at, (uint64_t)(header_size + payload_size)), "\r\n", 2);
        at = put_bytes(at, PyBytes_AS_STRING(header), header_size);
        at = put_bytes(put_span(at, payload), "\r\n", 2);
    }
    if (!_PyBytes_Resize(&frames, at - PyBytes_AS_STRING(frames)))
        frames = Py_BuildValue("Nn", frames, size);
end:
    for (Py_ssize_t i = 0; i < count; i++)
        for (int field = 0; field < 3; field++) Py_XDECREF(fields[i][field]);
    PyMem_Free(fields);
    Py_XDECREF(subject);
    return frames;
}

/* --- read_messages ---------------------------------------------------------------------------- */

#define STORED_FIELDS 7
#define FETCHED_FIELDS 4
static const char task_start[] = "NATS/1.0\r\nmq9-task: ";

static uint64_t get_little_endian(const unsigned char *at, int bytes) {
    uint64_t number = 0;
    while (bytes--) number = number << 8 | at[bytes];
    return number;
}

/* A named tuple of the fields, whose references it takes. NULL if one of them is NULL. */
static PyObject *new_tuple(PyTypeObject *type, PyObject **fields, Py_ssize_t count) {
    int is_complete = 1;
    for (Py_ssize_t i = 0; i < count; i++) is_complete &= fields[i] != NULL;
    PyObject *tuple = is_complete ? type->tp_alloc(type, count) : NULL;
    for (Py_ssize_t i = 0; i < count; i++) {
        if (tuple)
            PyTuple_SET_ITEM(tuple, i, fields[i]);
        else
            Py_XDECREF(fields[i]);
    }
    return tuple;
}

/* The message in a row. NULL without an exception if the caller must examine it. */
static PyObject *read_row(PyObject *key, PyObject *row, uint64_t now_ms) {
    Py_ssize_t body_size = PyBytes_GET_SIZE(row) - PREFIX_BYTES;
    if (PyBytes_GET_SIZE(key) != KEY_BYTES || body_size < MESSAGE_BYTES) return NULL;
    const unsigned char *key_bytes = (unsigned char *)PyBytes_AS_STRING(key),
                        *start = (unsigned char *)PyBytes_AS_STRING(row);
    const unsigned char *body = start + PREFIX_BYTES;
    if (start[0] != 1 || get_little_endian(start + 1, 4) !=
                            crc32_of(crc32_of(0, key_bytes, KEY_BYTES), body, body_size))
        return NULL;
    uint64_t expires_ms = get_little_endian(body + 8, 8), msg_id = 0;
    if (expires_ms && expires_ms <= now_ms) return NULL;
    Span parts[5] = {
        {(const char *)body + MESSAGE_BYTES, 0}}; /* header, key, tags, reply, payload */
    Py_ssize_t rest = body_size - MESSAGE_BYTES;
    for (int i = 0; i < 4; i++) {
        parts[i].size = (Py_ssize_t)get_little_endian(body + 16 + 2 * i, 2);
        if (parts[i].size > rest || parts[i].size == UINT16_MAX)
            return NULL; /* a long header has its size in front of it */
        rest -= parts[i].size;
        parts[i + 1].start = parts[i].start + parts[i].size;
    }
    parts[4].size = rest;
    if (parts[0].size >= (Py_ssize_t)sizeof task_start - 1 &&
        !memcmp(parts[0].start, task_start, sizeof task_start - 1))
        return NULL;
    if (parts[0].size && memchr(parts[0].start, '~', (size_t)parts[0].size))
        return NULL; /* perhaps an owner token */
    PyObject *stored[STORED_FIELDS] = {PyLong_FromUnsignedLongLong(get_little_endian(body, 8)),
                                       PyLong_FromUnsignedLongLong(expires_ms)};
    for (int i = 0; i < 5; i++) stored[2 + i] = to_bytes(parts[i]);
    for (int i = 9; i < KEY_BYTES; i++) msg_id = msg_id << 8 | key_bytes[i];
    PyObject *fetched[FETCHED_FIELDS] = {
        PyLong_FromLong(key_bytes[8]), PyLong_FromUnsignedLongLong(msg_id),
        new_tuple(stored_type, stored, STORED_FIELDS), PyLong_FromLong(1)};
    return new_tuple(fetched_type, fetched, FETCHED_FIELDS);
}

static PyObject *read_messages(PyObject *module, PyObject *arguments) {
    PyObject *rows, *key, *row;
    unsigned long long now_ms;
    if (!PyArg_ParseTuple(arguments, "O!K", &PyList_Type, &rows, &now_ms)) return NULL;
    PyObject *messages = PyList_New(0);
    Py_ssize_t size = 0;
    for (Py_ssize_t i = 0; messages && i < PyList_GET_SIZE(rows); i++) {
        PyObject *pair = PyList_GET_ITEM(rows, i);
        PyObject *message = NULL;
        int is_row = PyTuple_Check(pair) && PyTuple_GET_SIZE(pair) == 2;
        if (is_row && PyBytes_CheckExact(key = PyTuple_GET_ITEM(pair, 0)) &&
            PyBytes_CheckExact(row = PyTuple_GET_ITEM(pair, 1)))
            message = read_row(key, row, now_ms);
        else
            PyErr_SetString(PyExc_TypeError, "a row must be a tuple of two bytes");
        if (!message && !PyErr_Occurred()) break;
        if (!message || PyList_Append(messages, message))
            Py_CLEAR(messages);
        else
            size += PyBytes_GET_SIZE(row);
        Py_XDECREF(message);
    }
    return messages ? Py_BuildValue("Nn", messages, size) : NULL;
}

/* --- write_deliveries ------------------------------------------------------------------------- */

#define DELIVERY_BYTES_MAX                                                                         \
    400 /* of a frame, without subject, subscription id, reply subject, lines, token and payload   \
         */
static const char *const tier_names[4] = {"critical", "urgent", "normal", "low"};

/* The end of the line at `at`, if it has this start and then one word. Otherwise `at`. */
static const char *skip_line(const char *at, const char *end, const char *start) {
    const char *next = at;
    if (!skip_text(&next, end, start)) return at;
    const char *word = next;
    while (next < end && *next > ' ' && *next <= '~') next++;
    return next > word && skip_text(&next, end, "\r\n") ? next : at;
}

/* Finds the lines of a header that its recipient gets unchanged. Returns 0 if it has others than
 * those of most messages and tasks. */
static int find_usual_lines(PyObject *header, Span *lines) {
    const char *at = PyBytes_AS_STRING(header), *end = at + PyBytes_GET_SIZE(header);
    *lines = (Span){at, 0};
    if (at == end) return 1;
    if (!skip_text(&at, end, "NATS/1.0\r\n")) return 0;
    lines->start = at;
    at = skip_line(skip_line(skip_line(lines->start, end, "mq9-task: "), end, "mq9-attempt: "), end,
                   "mq9-type: ");
    lines->size = at - lines->start;
    at = skip_line(at, end, "mq9-msg-id: "); /* the broker writes this line itself */
    return skip_text(&at, end, "\r\n") && at == end;
}

static int is_ascii(const char *text, Py_ssize_t size) {
    for (Py_ssize_t i = 0; i < size; i++)
        if ((unsigned char)text[i] > 0x7f) return 0;
    return 1;
}

static char *put_text(char *at, const char *text) {
    return put_bytes(at, text, (Py_ssize_t)strlen(text));
}

/* The numbers and texts that the frame of a message contains. */
typedef struct {
    uint64_t tier, msg_id, deliveries, create_ms, expires_ms;
    PyObject *header, *reply, *payload;
    Span lines; /* see find_usual_lines */
} Delivery;

/* PyArg_ParseTuple would take half of the time of write_deliveries. */
static int read_delivery(PyObject *fetched, Delivery *delivery) {
    int is_valid =
        Py_TYPE(fetched) == fetched_type && Py_TYPE(PyTuple_GET_ITEM(fetched, 2)) == stored_type;
    PyObject *stored = is_valid ? PyTuple_GET_ITEM(fetched, 2) : NULL;
    for (int i = 2; is_valid && i < STORED_FIELDS; i++)
        is_valid = PyBytes_CheckExact(PyTuple_GET_ITEM(stored, i));
    if (!is_valid) {
        PyErr_SetString(PyExc_TypeError, "a message must be a Fetched with a StoredMessage");
        return -1;
    }
    delivery->header = PyTuple_GET_ITEM(stored, 2);
    delivery->reply = PyTuple_GET_ITEM(stored, 5);
    delivery->payload = PyTuple_GET_ITEM(stored, 6);
    delivery->tier = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(fetched, 0));
    delivery->msg_id = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(fetched, 1));
    delivery->deliveries = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(fetched, 3));
    delivery->create_ms = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(stored, 0));
    delivery->expires_ms = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(stored, 1));
    return PyErr_Occurred() ? -1 : 0;
}

static char *put_line(char *at, const char *name, uint64_t number) {
    return put_text(put_decimal(put_text(at, name), number), "\r\n");
}

static char *put_header(char *at, const Delivery *delivery, PyObject *fence) {
    at = put_bytes(put_text(at, "NATS/1.0\r\n"), delivery->lines.start, delivery->lines.size);
    at = put_line(at, "mq9-msg-id: ", delivery->msg_id);
    at = put_text(put_text(put_text(at, "mq9-priority: "), tier_names[delivery->tier]), "\r\n");
    at = put_line(at, "mq9-create-time: ", delivery->create_ms);
    at = put_line(at, "mq9-deliveries: ", delivery->deliveries);
    if (delivery->expires_ms) at = put_line(at, "mq9-expires-at: ", delivery->expires_ms / 1000);
    if (PyBytes_GET_SIZE(delivery->reply))
        at = put_text(put_span(put_text(at, "mq9-reply: "), delivery->reply), "\r\n");
    if (PyBytes_GET_SIZE(fence))
        at = put_text(put_span(put_text(at, "mq9-fence: "), fence), "\r\n");
    return put_text(at, "\r\n");
}

static PyObject *write_deliveries(PyObject *module, PyObject *arguments) {
    PyObject *subject, *sid, *messages, *fence, *done = NULL, *frames = NULL;
    if (!PyArg_ParseTuple(arguments, "SSO!S|S", &subject, &sid, &PyList_Type, &messages, &fence,
                          &done))
        return NULL;
    Py_ssize_t done_size = done && PyBytes_GET_SIZE(done) ? PyBytes_GET_SIZE(done) + 21
                                                          : 0; /* with an id and a space */
    Py_ssize_t count = PyList_GET_SIZE(messages), size = 0, capacity = 0;
    Py_ssize_t fixed = PyBytes_GET_SIZE(subject) + PyBytes_GET_SIZE(sid) + PyBytes_GET_SIZE(fence) +
                       done_size + DELIVERY_BYTES_MAX;
    Delivery *deliveries = PyMem_Malloc(
        (size_t)(count + 1) * sizeof *deliveries); /* their objects belong to `messages` */
    if (!deliveries) return PyErr_NoMemory();
    for (Py_ssize_t i = 0; i < count; i++) {
        Delivery *delivery = &deliveries[i];
        if (read_delivery(PyList_GET_ITEM(messages, i), delivery)) goto end;
        Py_ssize_t reply_size = PyBytes_GET_SIZE(delivery->reply);
        if (delivery->tier >= 4 || !find_usual_lines(delivery->header, &delivery->lines) ||
            !is_ascii(PyBytes_AS_STRING(delivery->reply), reply_size)) {
            frames = Py_NewRef(Py_None);
            goto end;
        }
        capacity += fixed + delivery->lines.size + reply_size + PyBytes_GET_SIZE(delivery->payload);
    }
    if (!(frames = PyBytes_FromStringAndSize(NULL, capacity))) goto end;
    char *at = PyBytes_AS_STRING(frames);
    for (Py_ssize_t i = 0; i < count; i++) {
        /* The sizes come before the header, so write the header behind the longest possible line,
         * and then move it. */
        Py_ssize_t payload_size = PyBytes_GET_SIZE(deliveries[i].payload);
        char *header = at + PyBytes_GET_SIZE(subject) + PyBytes_GET_SIZE(sid) + done_size + 50;
        Py_ssize_t header_size = put_header(header, &deliveries[i], fence) - header;
        at = put_span(put_text(at, "HMSG "), subject);
        *at++ = ' ';
        at = put_span(at, sid);
        *at++ = ' ';
        if (done_size) at = put_text(put_decimal(put_span(at, done), deliveries[i].msg_id), " ");
        at = put_decimal(at, (uint64_t)header_size);
        *at++ = ' ';
        at = put_text(put_decimal(at, (uint64_t)(header_size + payload_size)), "\r\n");
        memmove(at, header, header_size);
        at = put_text(put_span(at + header_size, deliveries[i].payload), "\r\n");
        size += header_size + payload_size;
    }
    if (!_PyBytes_Resize(&frames, at - PyBytes_AS_STRING(frames)))
        frames = Py_BuildValue("Nn", frames, size);
end:
    PyMem_Free(deliveries);
    return frames;
}

/* --- write_frames ----------------------------------------------------------------------------- */

static PyObject *write_frames(PyObject *module, PyObject *arguments) {
    PyObject *prefix, *sid, *lists[4], *frames; /* subjects, reply subjects, headers, payloads */
    if (!PyArg_ParseTuple(arguments, "SS(O!O!O!O!)", &prefix, &sid, &PyList_Type, &lists[0],
                          &PyList_Type, &lists[1], &PyList_Type, &lists[2], &PyList_Type,
                          &lists[3]))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(lists[0]),
               capacity = count * (PyBytes_GET_SIZE(sid) + REPLY_BYTES_MAX), size = 0;
    for (int part = 0; part < 4; part++) {
        if (PyList_GET_SIZE(lists[part]) != count)
            return PyErr_Format(PyExc_ValueError, "the lists have different lengths");
        for (Py_ssize_t i = 0; i < count; i++) {
            PyObject *item = PyList_GET_ITEM(lists[part], i);
            if (!PyBytes_CheckExact(item))
                return PyErr_Format(PyExc_TypeError, "the parts of a message must be bytes");
            if (!part && PyBytes_GET_SIZE(prefix) && !has_prefix(item, prefix)) Py_RETURN_NONE;
            capacity += PyBytes_GET_SIZE(item);
        }
    }
    if (!(frames = PyBytes_FromStringAndSize(NULL, capacity))) return NULL;
    char *at = PyBytes_AS_STRING(frames);
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *reply = PyList_GET_ITEM(lists[1], i), *header = PyList_GET_ITEM(lists[2], i),
                 *payload = PyList_GET_ITEM(lists[3], i);
        Py_ssize_t header_size = PyBytes_GET_SIZE(header),
                   total = header_size + PyBytes_GET_SIZE(payload);
        at = put_text(
            put_span(put_text(at, header_size ? "HMSG " : "MSG "), PyList_GET_ITEM(lists[0], i)),
            " ");
        at = put_text(put_span(at, sid), " ");
        if (PyBytes_GET_SIZE(reply)) at = put_text(put_span(at, reply), " ");
        if (header_size) at = put_text(put_decimal(at, (uint64_t)header_size), " ");
        at = put_text(put_decimal(at, (uint64_t)total), "\r\n");
        at = put_text(put_span(put_span(at, header), payload), "\r\n");
        size += total;
    }
    return _PyBytes_Resize(&frames, at - PyBytes_AS_STRING(frames))
               ? NULL
               : Py_BuildValue("Nn", frames, size);
}

/* --- The rows of streams ---------------------------------------------------------------------- */

#define PAIR_BYTES 16

static PyObject *stream_messages(PyObject *module, PyObject *arguments) {
    PyObject *burst, *create_ms;
    if (!PyArg_ParseTuple(arguments, "O!O!", &PyList_Type, &burst, &PyLong_Type, &create_ms))
        return NULL;
    PyObject *messages = PyList_New(0);
    for (Py_ssize_t i = 0; messages && i < PyList_GET_SIZE(burst); i++) {
        PyObject *each = PyList_GET_ITEM(burst, i),
                 *header = PyObject_GetAttr(each, field_names[1]);
        PyObject *payload = header ? PyObject_GetAttr(each, field_names[2]) : NULL;
        PyObject *fields[STORED_FIELDS] = {Py_NewRef(create_ms),
                                           PyLong_FromLong(0),
                                           header,
                                           Py_NewRef(empty),
                                           Py_NewRef(empty),
                                           payload ? PyObject_GetAttr(each, subject_name) : NULL,
                                           payload};
        PyObject *message = new_tuple(stored_type, fields, STORED_FIELDS);
        if (!message || PyList_Append(messages, message)) Py_CLEAR(messages);
        Py_XDECREF(message);
    }
    return messages;
}

/* A SUBJECT key up to the zero byte after the subject, and `rest` more bytes. */
static PyObject *new_subject_key(uint64_t mailbox, char kind, PyObject *subject, Py_ssize_t rest) {
    if (!PyBytes_CheckExact(subject))
        return PyErr_Format(PyExc_TypeError, "a subject must be bytes");
    PyObject *key = PyBytes_FromStringAndSize(NULL, 10 + PyBytes_GET_SIZE(subject) + rest);
    if (!key) return NULL;
    char *at = put_big_endian(PyBytes_AS_STRING(key), mailbox);
    *at++ = kind;
    *put_span(at, subject) = 0;
    return key;
}

/* Adds or deletes the two rows of a message. Returns the size of its record, or -1 with an
 * exception. */
static Py_ssize_t put_stream_message(PyObject *tables[2], uint64_t mailbox, PyObject *number,
                                     PyObject *message, int is_added) {
    int is_valid = Py_TYPE(message) == stored_type;
    Py_ssize_t size = PREFIX_BYTES + MESSAGE_BYTES;
    for (int i = 2; is_valid && i < STORED_FIELDS; i++)
        if ((is_valid = PyBytes_CheckExact(PyTuple_GET_ITEM(message, i))))
            size += PyBytes_GET_SIZE(PyTuple_GET_ITEM(message, i));
    if (!is_valid) {
        PyErr_SetString(PyExc_TypeError, "a message must be a StoredMessage");
        return -1;
    }
    uint64_t seq = PyLong_AsUnsignedLongLong(number),
             create_ms = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(message, 0));
    if (PyErr_Occurred()) return -1;
    PyObject *fields[3] = {PyTuple_GET_ITEM(message, 5), PyTuple_GET_ITEM(message, 2),
                           PyTuple_GET_ITEM(message, 6)};
    char key[KEY_BYTES];
    put_big_endian(key, mailbox)[0] = NORMAL;
    put_big_endian(key + 9, seq);
    PyObject *row_key = PyBytes_FromStringAndSize(key, KEY_BYTES);
    if (!row_key || put_row(tables[0], row_key,
                            is_added ? pack_record((Span){key, KEY_BYTES}, create_ms, fields)
                                     : Py_NewRef(Py_None)) < 0)
        return -1;
    PyObject *index_key = new_subject_key(mailbox, 2, fields[0], 8);
    if (!index_key) return -1;
    put_big_endian(PyBytes_AS_STRING(index_key) + PyBytes_GET_SIZE(index_key) - 8, seq);
    return put_row(tables[1], index_key,
                   is_added ? new_record(index_key, "", 0) : Py_NewRef(Py_None)) < 0
               ? -1
               : size;
}

static PyObject *pack_stream_rows(PyObject *module, PyObject *arguments) {
    PyObject *tables[2], *messages, *seq, *message;
    unsigned long long mailbox;
    int is_added;
    if (!PyArg_ParseTuple(arguments, "O!O!KO!p", &PyDict_Type, &tables[0], &PyDict_Type, &tables[1],
                          &mailbox, &PyDict_Type, &messages, &is_added))
        return NULL;
    Py_ssize_t position = 0, total = 0, headers = 0;
    while (PyDict_Next(messages, &position, &seq, &message)) {
        Py_ssize_t size = put_stream_message(tables, mailbox, seq, message, is_added);
        if (size < 0) return NULL;
        total += size;
        headers += PyBytes_GET_SIZE(PyTuple_GET_ITEM(message, 2)) > 0;
    }
    return Py_BuildValue("nn", total, headers);
}

static PyObject *pack_summaries(PyObject *module, PyObject *arguments) {
    PyObject *rows, *summaries, *subject, *summary;
    unsigned long long mailbox;
    if (!PyArg_ParseTuple(arguments, "O!KO!", &PyDict_Type, &rows, &mailbox, &PyDict_Type,
                          &summaries))
        return NULL;
    Py_ssize_t position = 0, total = 0;
    while (PyDict_Next(summaries, &position, &subject, &summary)) {
        uint64_t numbers[2];
        char body[PAIR_BYTES];
        if (read_number(summary, summary_names[0], &numbers[0]) ||
            read_number(summary, summary_names[1], &numbers[1]))
            return NULL;
        put_big_endian(put_big_endian(body, numbers[0]), numbers[1]);
        PyObject *key = new_subject_key(mailbox, 1, subject, 0);
        if (!key) return NULL;
        total += PyBytes_GET_SIZE(key);
        Py_ssize_t size =
            put_row(rows, key, numbers[1] ? new_record(key, body, PAIR_BYTES) : Py_NewRef(Py_None));
        if (size < 0) return NULL;
        total += size;
    }
    return PyLong_FromSsize_t(total);
}

static uint64_t get_big_endian(const unsigned char *at) {
    uint64_t number = 0;
    for (int i = 0; i < 8; i++) number = number << 8 | at[i];
    return number;
}

enum { DURABLE, STAGED_LAST, STAGED_TOTAL, STEPS, ADDED_SEQS, REMOVED_SEQS };
static Slots state_slots = {{"durable", "last", "total", "steps", "added", "removed"}};

/* The state of the subject of a message, as a borrowed reference, and its numbers. Returns NULL
 * with an exception. */
static PyObject *state_of(PyObject *states, PyObject *message, uint64_t *total, uint64_t *steps) {
    int is_message =
        Py_TYPE(message) == stored_type && PyBytes_CheckExact(PyTuple_GET_ITEM(message, 5));
    PyObject *state = is_message ? PyDict_GetItem(states, PyTuple_GET_ITEM(message, 5)) : NULL;
    if (!state) return PyErr_Format(PyExc_ValueError, "a message has no state");
    if (find_slots(&state_slots, state)) return NULL;
    PyObject *durable = SLOT(state_slots, state, DURABLE);
    if (!PyTuple_Check(durable) || PyTuple_GET_SIZE(durable) != 2 ||
        !PyDict_Check(SLOT(state_slots, state, ADDED_SEQS)))
        return PyErr_Format(PyExc_TypeError, "a state has wrong fields");
    *total = PyLong_AsUnsignedLong(SLOT(state_slots, state, STAGED_TOTAL));
    *steps = PyLong_AsUnsignedLong(SLOT(state_slots, state, STEPS));
    return PyErr_Occurred() ? NULL : state;
}

static int discard_key(PyObject *dict, PyObject *key) {
    int found = PyDict_Contains(dict, key);
    return found > 0 ? PyDict_DelItem(dict, key) : found;
}

static PyObject *stage_messages(PyObject *module, PyObject *arguments) {
    PyObject *states, *messages, *oldest, *staged, *added, *removed;
    unsigned long long first;
    long long limit;
    if (!PyArg_ParseTuple(arguments, "O!O!KL(O!O!O!O!)", &PyDict_Type, &states, &PyList_Type,
                          &messages, &first, &limit, &PyDict_Type, &oldest, &PyDict_Type, &staged,
                          &PyDict_Type, &added, &PyDict_Type, &removed))
        return NULL;
    Py_ssize_t subjects = 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(messages); i++) {
        uint64_t total, steps;
        PyObject *message = PyList_GET_ITEM(messages, i),
                 *state = state_of(states, message, &total, &steps);
        if (!state) return NULL;
        PyObject **last = &SLOT(state_slots, state, STAGED_LAST),
                 *seqs = SLOT(state_slots, state, ADDED_SEQS);
        if (limit > 0 &&
            total >= (uint64_t)
                         limit) { /* it replaces the only message, unless that has a time to live */
            PyObject *old = PyDict_GetItem(oldest, *last);
            if (!old) old = PyDict_GetItem(staged, *last);
            if (total > 1 || !old || Py_TYPE(old) != stored_type ||
                PyObject_IsTrue(PyTuple_GET_ITEM(old, 1)))
                break;
            if (PyDict_SetItem(removed, *last, old) || discard_key(seqs, *last) ||
                PySet_Add(SLOT(state_slots, state, REMOVED_SEQS), *last))
                return NULL;
            steps++;
        } else {
            subjects += !total;
            if (set_number(&SLOT(state_slots, state, STAGED_TOTAL), total + 1)) return NULL;
        }
        if (set_number(last, first + i) || set_number(&SLOT(state_slots, state, STEPS), steps + 1))
            return NULL;
        if (PyDict_SetItem(seqs, *last, Py_None) || PyDict_SetItem(staged, *last, message) ||
            PyDict_SetItem(added, *last, message))
            return NULL;
    }
    return PyLong_FromSsize_t(subjects);
}

static PyObject *settle_messages(PyObject *module, PyObject *arguments) {
    PyObject *states, *staged, *messages, *seq, *message;
    int is_added;
    if (!PyArg_ParseTuple(arguments, "O!O!O!p", &PyDict_Type, &states, &PyDict_Type, &staged,
                          &PyDict_Type, &messages, &is_added))
        return NULL;
    Py_ssize_t position = 0, subjects = 0;
    while (PyDict_Next(messages, &position, &seq, &message)) {
        uint64_t total, steps;
        PyObject *state = state_of(states, message, &total, &steps);
        if (!state) return NULL;
        PyObject **durable = &SLOT(state_slots, state, DURABLE);
        total = PyLong_AsUnsignedLong(PyTuple_GET_ITEM(*durable, 1)) + (is_added ? 1 : -1);
        subjects += total == (uint64_t)is_added;
        PyObject *count = PyErr_Occurred() ? NULL : PyLong_FromUnsignedLongLong(total);
        PyObject *summary = count ? PyTuple_Pack(2,
                                              is_added ? seq
                                              : total  ? PyTuple_GET_ITEM(*durable, 0)
                                                       : count,
                                              count)
                               : NULL;
        Py_XDECREF(count);
        if (!summary) return NULL;
        Py_SETREF(*durable, summary);
        if ((is_added ? discard_key(SLOT(state_slots, state, ADDED_SEQS), seq)
                      : PySet_Discard(SLOT(state_slots, state, REMOVED_SEQS), seq)) < 0)
            return NULL;
        if (set_number(&SLOT(state_slots, state, STEPS), steps - 1)) return NULL;
        if ((steps == 1 && PyDict_DelItem(states, PyTuple_GET_ITEM(message, 5))) ||
            PyDict_DelItem(staged, seq))
            return NULL;
    }
    return PyLong_FromSsize_t(subjects);
}

static PyObject *read_summaries(PyObject *module, PyObject *arguments) {
    PyObject *keys, *rows;
    if (!PyArg_ParseTuple(arguments, "O!O!", &PyList_Type, &keys, &PyList_Type, &rows)) return NULL;
    if (PyList_GET_SIZE(keys) != PyList_GET_SIZE(rows))
        return PyErr_Format(PyExc_ValueError, "the lists have different lengths");
    PyObject *summaries = PyList_New(0);
    for (Py_ssize_t i = 0; summaries && i < PyList_GET_SIZE(keys); i++) {
        PyObject *key = PyList_GET_ITEM(keys, i), *row = PyList_GET_ITEM(rows, i), *summary = NULL;
        if (!PyBytes_CheckExact(key) || (row != Py_None && !PyBytes_CheckExact(row))) {
            PyErr_SetString(PyExc_TypeError, "keys and rows must be bytes");
        } else if (row == Py_None) {
            summary = Py_BuildValue("ii", 0, 0);
        } else {
            const unsigned char *start = (unsigned char *)PyBytes_AS_STRING(row),
                                *body = start + PREFIX_BYTES;
            if (PyBytes_GET_SIZE(row) != PREFIX_BYTES + PAIR_BYTES || start[0] != 1) break;
            uint32_t crc =
                crc32_of(0, (const unsigned char *)PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key));
            if (get_little_endian(start + 1, 4) != crc32_of(crc, body, PAIR_BYTES)) break;
            summary = Py_BuildValue("KK", (unsigned long long)get_big_endian(body),
                                 (unsigned long long)get_big_endian(body + 8));
        }
        if (!summary || PyList_Append(summaries, summary)) Py_CLEAR(summaries);
        Py_XDECREF(summary);
    }
    return summaries;
}

/* --- Consumers -------------------------------------------------------------------------------- */

#define ACK_NUMBERS 5

static PyObject *new_ack_subject(PyObject *start, const uint64_t numbers[ACK_NUMBERS]) {
    char text[ACK_NUMBERS * 21], *at = text;
    for (int i = 0; i < ACK_NUMBERS; i++) at = put_text(put_decimal(at, numbers[i]), ".");
    PyObject *subject = PyBytes_FromStringAndSize(NULL, PyBytes_GET_SIZE(start) + (at - 1 - text));
    if (subject) put_bytes(put_span(PyBytes_AS_STRING(subject), start), text, at - 1 - text);
    return subject;
}

static PyObject *delivery_parts(PyObject *module, PyObject *arguments) {
    PyObject *messages, *seqs, *start, *lists[4];
    unsigned long long before, pending, shift_ms;
    if (!PyArg_ParseTuple(arguments, "O!O!S(KKK)", &PyList_Type, &messages, &PyList_Type, &seqs,
                          &start, &before, &pending, &shift_ms))
        return NULL;
    Py_ssize_t count = PyList_GET_SIZE(messages), size = 0;
    if (PyList_GET_SIZE(seqs) != count)
        return PyErr_Format(PyExc_ValueError, "the lists have different lengths");
    for (int part = 0; part < 4; part++) lists[part] = PyList_New(count);
    PyObject *parts = new_tuple(&PyTuple_Type, lists, 4);
    for (Py_ssize_t i = 0; parts && i < count; i++) {
        PyObject *message = PyList_GET_ITEM(messages, i), *header, *payload;
        if (!PyTuple_Check(message) || PyTuple_GET_SIZE(message) != STORED_FIELDS ||
            !PyBytes_Check(header = PyTuple_GET_ITEM(message, 2)) ||
            !PyBytes_Check(payload = PyTuple_GET_ITEM(message, 6))) {
            Py_DECREF(parts);
            return PyErr_Format(PyExc_TypeError, "a message must be a StoredMessage");
        }
        uint64_t time_ms = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(message, 0)) + shift_ms;
        uint64_t numbers[ACK_NUMBERS] = {1, PyLong_AsUnsignedLongLong(PyList_GET_ITEM(seqs, i)),
                                         ++before, time_ms * 1000000, --pending};
        PyList_SET_ITEM(lists[0], i, Py_NewRef(PyTuple_GET_ITEM(message, 5)));
        PyList_SET_ITEM(lists[1], i, new_ack_subject(start, numbers));
        PyList_SET_ITEM(lists[2], i, Py_NewRef(header));
        PyList_SET_ITEM(lists[3], i, Py_NewRef(payload));
        size += PyBytes_GET_SIZE(header) + PyBytes_GET_SIZE(payload);
        if (PyErr_Occurred()) Py_CLEAR(parts);
    }
    return parts ? Py_BuildValue("Nn", parts, size) : NULL;
}

/* Reads the second of the numbers that follow `start`. Returns 0 if the subject has another form.
 */
static int read_acked_seq(PyObject *subject, PyObject *start, uint64_t *seq) {
    Py_ssize_t size = PyBytes_GET_SIZE(start), dots = 0, digits = 0;
    if (PyBytes_GET_SIZE(subject) < size ||
        memcmp(PyBytes_AS_STRING(subject), PyBytes_AS_STRING(start), (size_t)size))
        return 0;
    for (*seq = 0; size < PyBytes_GET_SIZE(subject); size++) {
        char byte = PyBytes_AS_STRING(subject)[size];
        if (byte == '.')
            dots++;
        else if (dots == 1 && (byte < '0' || byte > '9' || ++digits > 19))
            return 0;
        else if (dots == 1)
            *seq = *seq * 10 + (uint64_t)(byte - '0');
    }
    return digits && dots == ACK_NUMBERS - 1;
}

static PyObject *read_acks(PyObject *module, PyObject *arguments) {
    PyObject *burst, *start, *fields[3];
    unsigned long long last;
    uint64_t seq;
    if (!PyArg_ParseTuple(arguments, "O!SK", &PyList_Type, &burst, &start, &last)) return NULL;
    PyObject *seqs = PyList_New(0);
    for (Py_ssize_t i = 0; seqs && i < PyList_GET_SIZE(burst); i++) {
        if (read_fields(PyList_GET_ITEM(burst, i), fields)) {
            Py_DECREF(seqs);
            return NULL;
        }
        PyObject *subject = SLOT(publish_slots, PyList_GET_ITEM(burst, i), 3);
        Py_ssize_t size = PyBytes_GET_SIZE(fields[2]);
        int is_plain = !PyBytes_GET_SIZE(fields[1]) &&
                       (!size || (size == 4 && !memcmp(PyBytes_AS_STRING(fields[2]), "+ACK", 4)));
        for (int field = 0; field < 3; field++) Py_DECREF(fields[field]);
        if (!is_plain || !PyBytes_Check(subject) || !read_acked_seq(subject, start, &seq) ||
            seq > last)
            break;
        PyObject *number = PyLong_FromUnsignedLongLong(seq);
        if (!number || PyList_Append(seqs, number)) Py_CLEAR(seqs);
        Py_XDECREF(number);
    }
    return seqs;
}

/* --- The module ------------------------------------------------------------------------------- */

static PyMethodDef functions[] = {
    {"read_publications", read_publications, METH_VARARGS, NULL},
    {"count_plain", count_plain, METH_VARARGS, NULL},
    {"pack_messages", pack_messages, METH_VARARGS, NULL},
    {"with_checksum", (PyCFunction)(void (*)(void))with_checksum, METH_FASTCALL, NULL},
    {"pack_plain_message", pack_plain_message, METH_VARARGS, NULL},
    {"stage_part", stage_part, METH_VARARGS, NULL},
    {"divide_sends", divide_sends, METH_VARARGS, NULL},
    {"pack_states", pack_states, METH_VARARGS, NULL},
    {"write_replies", write_replies, METH_VARARGS, NULL},
    {"write_messages", write_messages, METH_VARARGS, NULL},
    {"read_messages", read_messages, METH_VARARGS, NULL},
    {"write_deliveries", write_deliveries, METH_VARARGS, NULL},
    {"read_mixed", read_mixed, METH_VARARGS, NULL},
    {"write_frames", write_frames, METH_VARARGS, NULL},
    {"stream_messages", stream_messages, METH_VARARGS, NULL},
    {"pack_stream_rows", pack_stream_rows, METH_VARARGS, NULL},
    {"stage_messages", stage_messages, METH_VARARGS, NULL},
    {"settle_messages", settle_messages, METH_VARARGS, NULL},
    {"pack_summaries", pack_summaries, METH_VARARGS, NULL},
    {"read_summaries", read_summaries, METH_VARARGS, NULL},
    {"delivery_parts", delivery_parts, METH_VARARGS, NULL},
    {"read_acks", read_acks, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT, "broker_node.base._loops", NULL, -1, functions, NULL, NULL, NULL, NULL};

static PyObject *import_type(const char *module_name, const char *name) {
    PyObject *module = PyErr_Occurred() ? NULL : PyImport_ImportModule(module_name);
    PyObject *type = module ? PyObject_GetAttrString(module, name) : NULL;
    Py_XDECREF(module);
    return type;
}

PyMODINIT_FUNC PyInit__loops(void) {
    static const char *const names[3] = {"reply", "header", "payload"};
    static const char *const parts[3] = {"command", "argument", "owner_hash"};
    make_crc_tables();
    for (int i = 0; i < 3; i++)
        if (!(field_names[i] = PyUnicode_InternFromString(names[i]))) return NULL;
    for (int i = 0; i < 3; i++)
        if (!(route_names[i] = PyUnicode_InternFromString(parts[i]))) return NULL;
    if (!(subject_name = PyUnicode_InternFromString("subject")) ||
        !(batch_name = PyUnicode_InternFromString("batch")))
        return NULL;
    if (!(message_table = PyLong_FromLong(MESSAGE_TABLE))) return NULL;
    if (!(summary_names[0] = PyUnicode_InternFromString("last")) ||
        !(summary_names[1] = PyUnicode_InternFromString("total")))
        return NULL;
    if (!(empty = PyBytes_FromStringAndSize(NULL, 0))) return NULL;
    publish_type = import_type("mq9.nats.frames", "Publish");
    stored_type = (PyTypeObject *)import_type("mq9.protocol.message", "StoredMessage");
    fetched_type = (PyTypeObject *)import_type("mq9.protocol.message", "Fetched");
    plain_idempotency_id = import_type("mq9.protocol.headers", "plain_idempotency_id");
    return plain_idempotency_id && publish_type && stored_type && fetched_type
               ? PyModule_Create(&definition)
               : NULL;
}
