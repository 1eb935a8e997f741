package mq9

// Content that need not fit into memory: the files that a program sends, and the forms in which it reads them.

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"os"
	"path/filepath"
	"sync"
)

const loadBytesMax = 256 << 20 // a sender must not exhaust the memory of a reader

// File is a payload for Send and Submit, or the result of a WorkFunc, with up to 4 GiB. Set Path or Reader.
//
// It can also be anywhere in the input or the result of a task. The receiver then gets a File, which goes to another task without
// a download.
//
// The client reads it piece by piece, and stores it in the mailbox. If the context has no deadline, each request has the Timeout
// of the client. A payload with at most half of max_payload becomes an ordinary message.
type File struct {
	Path string
	// Reader is read until io.EOF. The client closes it only if it is a result, because then the function has ended.
	Reader io.Reader
	// Name is the last part of Path by default. The sender chooses it, so do not use a received one as a path.
	Name      string
	MediaType string

	object *reference // of a received file
	client *commands  // can read the object
	inline *Message   // see Message.File
	parcel *parcel
}

func asFile(value any) (File, bool) {
	if file, isPointer := value.(*File); isPointer && file != nil {
		return *file, true
	}
	file, isFile := value.(File)
	return file, isFile
}

// Size returns the number of bytes of a received file, and 0 for others.
func (f File) Size() int64 {
	switch {
	case f.object != nil:
		return f.object.Size
	case f.inline != nil:
		return f.inline.Size()
	}
	return 0
}

// Bytes returns the content. A received file can have up to 256 MiB.
func (f File) Bytes(ctx context.Context) ([]byte, error) {
	return load(f.Size(), "Open or Save", func() (io.ReadCloser, error) { return f.Open(ctx) })
}

// Save writes the content to a file. The path gets the complete content, or stays unchanged.
func (f File) Save(ctx context.Context, path string) error {
	content, err := f.Open(ctx)
	if err != nil {
		return err
	}
	return save(content, path)
}

// Open returns the content as a stream, which the caller must close. See Message.Open.
func (f File) Open(ctx context.Context) (io.ReadCloser, error) {
	switch {
	case f.client != nil:
		return f.client.openObject(ctx, f.object)
	case f.object != nil:
		return nil, invalidRequest("the value only looks like a file: it has not arrived as one")
	case f.inline != nil:
		return f.inline.Open(ctx)
	}
	if (f.Path == "") == (f.Reader == nil) {
		return nil, invalidRequest("a File needs either a Path or a Reader")
	}
	if f.Reader != nil {
		return io.NopCloser(f.Reader), nil
	}
	return os.Open(f.Path)
}

// closeResult closes the reader that a function has returned, even if the result is not used.
func closeResult(result any) {
	file, _ := asFile(result)
	if closer, canClose := file.Reader.(io.Closer); canClose {
		_ = closer.Close() // it was only read
	}
}

// --- Sending --------------------------------------------------------------------------------------------------------

// postAny is like post, but also accepts a File, and for a task a value with files.
func (c *commands) postAny(
	ctx context.Context, mailAddress string, payload any, options SendOptions, extra postOptions,
) (*sentReply, error) {
	var span *activeSpan
	if extra.corrects == "" { // a corrected task stays in its trace
		options.Headers, span = c.startSend(ctx, mailAddress, options.Headers)
	}
	reply, err := c.postWithFiles(ctx, mailAddress, payload, options, extra)
	span.endSend(reply, err)
	return reply, err
}

func (c *commands) postWithFiles(
	ctx context.Context, mailAddress string, payload any, options SendOptions, extra postOptions,
) (*sentReply, error) {
	isTask := extra.headers["mq9-task"] != "" || extra.corrects != ""
	if _, isFile := asFile(payload); !isFile {
		reply, err := c.postUntraced(ctx, mailAddress, payload, options, extra)
		if failure := withCode(err, "PAYLOAD_TOO_LARGE"); failure != nil {
			failure.Text += "; send large content as a file: mq9.File"
		}
		if !isTask || !errors.Is(err, errFileInValue) {
			return reply, err
		}
	}
	if _, err := sendItem(
		mailAddress,
		"",
		options,
		c.keys,
	); err != nil { // wrong options must not cost an upload
		return nil, err
	}
	if c.isClosing.Load() {
		return nil, invalidRequest("the client is closed")
	}
	c.sendingFiles.RLock()
	defer c.sendingFiles.RUnlock()
	holder := sync.OnceValues(func() (string, error) { return c.pin(ctx, mailAddress, &options) })
	isSealed := options.SealFor != ""
	stored, err := c.storePayload(
		ctx,
		payload,
		isTask,
		destination{mailAddress, isSealed},
		func(content io.Reader) (*reference, error) {
			address, err := holder()
			if err != nil {
				return nil, err
			}
			put := func(ctx context.Context, data []byte, headers map[string]string) error {
				return c.putPart(ctx, address, data, headers)
			}
			return c.upload(ctx, address, content, isSealed, put)
		},
	)
	if err != nil {
		return nil, err
	}
	maps.Copy(stored.headers, extra.headers)
	extra.headers = stored.headers
	return c.postUntraced(ctx, mailAddress, stored.value, options, extra)
}

// storePayload uploads a File that does not fit into a message, or the files in a value. Only a task can keep a received file.
func (c *commands) storePayload(
	ctx context.Context,
	payload any,
	isTask bool,
	to destination,
	upload uploadFunc,
) (storedValue, error) {
	file, isFile := asFile(payload)
	if !isFile || isTask && file.object != nil {
		parcel, err := newParcel(payload, "payload")
		if err != nil {
			return storedValue{}, err
		}
		return parcel.store(ctx, to, upload)
	}
	content, err := file.Open(ctx)
	if err != nil {
		return storedValue{}, err
	}
	defer content.Close()
	inlineMax := c.inlineBytesMax()
	start, err := readUpTo(content, inlineMax+1)
	if err != nil || len(start) <= inlineMax {
		return storedValue{value: start, headers: map[string]string{}}, err
	}
	object, err := upload(io.MultiReader(bytes.NewReader(start), content))
	if err != nil {
		return storedValue{}, err
	}
	return storedValue{object.value(), object.headers(), object.SHA256}, nil
}

// storeResult reports the result of a task: in the request if it fits, otherwise by reference.
func (t *RunningTask) storeResult(ctx context.Context, result, sends any) error {
	if file, isFile := asFile(result); isFile && file.object == nil {
		content, err := file.Open(ctx)
		if err != nil {
			return err
		}
		defer content.Close()
		return t.storeObject(ctx, content, "bytes", sends, map[string]string{})
	}
	data, headers, err := t.encodeResult(ctx, result)
	if err != nil {
		return err
	}
	if len(data) <= t.client.payloadMax() {
		err := t.updateWith(
			ctx,
			fields{"state": "completed", "result": data, "sends": sends},
			headers,
		)
		if withCode(err, "PAYLOAD_TOO_LARGE") == nil {
			return err
		}
	}
	content, kind := resultContent(data)
	return t.storeObject(ctx, bytes.NewReader(content), kind, sends, headers)
}

// encodeResult also uploads the files in the result, and returns their header.
func (t *RunningTask) encodeResult(
	ctx context.Context,
	result any,
) (json.RawMessage, map[string]string, error) {
	data, err := encodeJSON(result, "result")
	if !errors.Is(err, errFileInValue) {
		return data, map[string]string{}, err
	}
	parcel, err := newParcel(result, "result")
	for _, file := range parcel.files {
		defer closeResult(file)
	}
	if err != nil {
		return nil, nil, err
	}
	to := destination{t.mailAddress, t.seal != nil}
	stored, err := parcel.store(ctx, to, t.uploader(ctx, to.address, to.isSealed))
	data, _ = stored.value.(json.RawMessage)
	return data, stored.headers, err
}

func (t *RunningTask) storeObject(
	ctx context.Context,
	content io.Reader,
	kind string,
	sends any,
	headers map[string]string,
) error {
	object, err := t.upload(ctx, content, kind, t.seal != nil)
	if err != nil {
		return err
	}
	maps.Copy(headers, object.headers())
	return t.updateWith(
		ctx,
		fields{"state": "completed", "result": object.value(), "sends": sends},
		headers,
	)
}

// uploader stores objects in a mailbox, and repeats its requests as long as the run has its lease.
func (t *RunningTask) uploader(ctx context.Context, address string, isSealed bool) uploadFunc {
	client := t.client
	put := func(ctx context.Context, data []byte, headers map[string]string) error {
		if run := t.run.Load(); run != nil && run.isDry { // it needs only the digest
			return nil
		}
		headers["mq9-for-task"] = t.name() // the part may use the overdraft of a limit
		return t.repeat(
			ctx,
			func(*lease) error { return client.putPart(ctx, address, data, headers) },
		)
	}
	return func(content io.Reader) (*reference, error) {
		return client.upload(ctx, address, content, isSealed, put)
	}
}

func (t *RunningTask) upload(
	ctx context.Context,
	content io.Reader,
	kind string,
	isSealed bool,
) (*reference, error) {
	object, err := t.uploader(ctx, t.mailAddress, isSealed)(content)
	if err == nil {
		object.Type = kind
	}
	return object, err
}

// resultContent returns the bytes of a result, as a message would contain them, and their type.
func resultContent(data json.RawMessage) ([]byte, string) {
	var text string
	if nullable(data) == nil {
		return []byte("null"), "json"
	}
	if data[0] == '"' && json.Unmarshal(data, &text) == nil {
		return []byte(text), "text"
	}
	return data, "json"
}

// --- Reading a message ----------------------------------------------------------------------------------------------

// IsReference reports whether the content is too large for the message. Then Payload only says where it is: use Open or Save.
func (m *Message) IsReference() bool {
	_, hasHeader := header(m.Headers, objectHeader)
	return m.SealError == "" && (hasHeader || m.isFile())
}

// isFile reports whether the payload is one file that another task has passed on.
func (m *Message) isFile() bool {
	_, hasHeader := header(m.Headers, filesHeader)
	return hasHeader && fileIn(m.Payload) != nil
}

// attachFiles makes the files in the decoded payload readable.
func (m *Message) attachFiles(into any) {
	_, isObject := header(m.Headers, objectHeader)
	if _, hasFiles := header(m.Headers, filesHeader); hasFiles && (isObject || !m.isFile()) {
		m.client.attachFiles(into)
	}
}

// File returns the whole content as a file, for example for a subtask.
func (m *Message) File() File {
	if object := fileIn(m.Payload); object != nil && m.IsReference() {
		return storedFile(m.client, object)
	}
	return File{inline: m}
}

// Size returns the number of bytes of the content, also if it is not in Payload.
func (m *Message) Size() int64 {
	if m.IsReference() {
		if object, err := parseReference(m.Payload); err == nil {
			return object.Size
		}
	}
	return int64(len(m.Payload))
}

// Open returns the content as a stream, which the caller must close. The context is for all of its reads.
//
// If the content differs from what was sent, the last read returns an error with the code DATA_DAMAGED instead of io.EOF. Read the
// content before the message is acknowledged: it disappears with its message.
func (m *Message) Open(ctx context.Context) (io.ReadCloser, error) {
	if m.SealError != "" {
		return nil, notSealed("%s", m.SealError)
	}
	if !m.IsReference() {
		return io.NopCloser(bytes.NewReader(m.Payload)), nil
	}
	if m.client == nil {
		return nil, invalidRequest("no client has received this message")
	}
	object, err := parseReference(m.Payload)
	if err != nil {
		return nil, err
	}
	return m.client.openObject(ctx, object)
}

// Save writes the content to a file. The path gets the complete content, or stays unchanged.
func (m *Message) Save(ctx context.Context, path string) error {
	return m.File().Save(ctx, path)
}

// content returns the bytes that Text, Value and Decode use.
func (m *Message) content() ([]byte, error) {
	switch {
	case m.SealError != "":
		return nil, notSealed("%s", m.SealError)
	case !m.IsReference():
		return m.Payload, nil
	case m.load != nil:
		return m.load()
	}
	return nil, tooLarge(
		"the content has %d bytes, and is not in the message: read it with Open or Save",
		m.Size(),
	)
}

// loadOnUse lets Text, Value and Decode load the content of a message by reference. A function that uses Open loads nothing.
//
// Text and Value cannot return an error. So the task keeps it, and the result of this run does not count.
func (t *RunningTask) loadOnUse(message *Message) {
	if message.client = t.client; !message.IsReference() {
		return
	}
	message.load = sync.OnceValues(func() ([]byte, error) {
		data, err := load(
			message.Size(),
			"Open or Save",
			func() (io.ReadCloser, error) { return message.Open(t.patient(t.ctx)) },
		)
		if err != nil {
			t.loadFailure.Store(&err)
		}
		return data, err
	})
}

// loadError returns the error with which a run ends if it has not got its input, or nil.
func (t *RunningTask) loadError() error {
	if failure := t.loadFailure.Load(); failure != nil {
		return *failure
	}
	return nil
}

// --- Reading a result -----------------------------------------------------------------------------------------------

// OpenResult waits as Result does, and returns the result as a stream: a file, the UTF-8 of a text, or the JSON of another value.
// The caller must close it. See Message.Open.
func (t *Task) OpenResult(ctx context.Context) (io.ReadCloser, error) {
	status, object, err := t.storedResult(ctx)
	if err != nil {
		return nil, err
	}
	if object != nil {
		return t.client.openObject(t.child.patient(ctx), object)
	}
	content, _ := resultContent(status.Result)
	return io.NopCloser(bytes.NewReader(content)), nil
}

// SaveResult writes what OpenResult returns to a file. The path gets the complete content, or stays unchanged.
func (t *Task) SaveResult(ctx context.Context, path string) error {
	content, err := t.OpenResult(ctx)
	if err != nil {
		return err
	}
	return save(content, path)
}

// storedResult waits for the result, and also returns its object if it has one.
func (t *Task) storedResult(ctx context.Context) (*TaskStatus, *reference, error) {
	status, err := t.waitForResult(ctx)
	if err != nil {
		return nil, nil, err
	}
	if !status.ResultObject {
		return status, nil, nil
	}
	object, err := parseReference(status.Result)
	if err == nil && t.seal != nil && object.Key == nil {
		err = notSealed("its reference is invalid")
	}
	return status, object, err
}

// loadResult waits for the result, and returns a function that stores it in a variable of the program.
func (t *Task) loadResult(ctx context.Context) (func(into any) error, error) {
	status, object, err := t.storedResult(ctx)
	if err != nil {
		return nil, err
	}
	content := sync.OnceValues(func() (data []byte, err error) {
		ctx, cancel := t.child.downloadContext(ctx)
		defer cancel()
		err = t.child.asWork(func() (err error) {
			data, err = load(
				object.Size,
				"OpenResult or SaveResult",
				func() (io.ReadCloser, error) { return t.client.openObject(ctx, object) },
			)
			return err
		})
		return data, err
	})
	return func(into any) (err error) {
		var data []byte
		if object == nil {
			err = decodeInto(status.Result, into)
		} else if file, isFile := into.(*File); isFile {
			*file = storedFile(t.client, object)
		} else if data, err = content(); err == nil {
			if status.hasFiles {
				data = withCluster(data, clusterOf(t.ID))
			}
			err = decodeContent(data, object.Type, into)
		}
		if err == nil && t.child != nil && t.child.call.Name != "" { // not inside a step
			t.child.run.asFirstSeen(into)
		}
		if err == nil && status.hasFiles {
			t.client.attachFiles(into)
		}
		return err
	}, nil
}

// decodeContent stores the content of a result in the variable of the program. A file can be JSON too.
func decodeContent(data []byte, kind string, into any) error {
	if kind == "json" {
		return decodeInto(data, into)
	}
	switch into := into.(type) {
	case *[]byte:
		*into = data
		return nil
	case *string:
		*into = string(data)
		return nil
	case *any:
		if *into = data; kind == "text" {
			*into = string(data)
		}
		return nil
	}
	if kind == "text" {
		data, _ = json.Marshal(string(data)) // a text always has a form in JSON
	}
	return decodeInto(data, into)
}

// --- Streams --------------------------------------------------------------------------------------------------------

// load returns all bytes. methods are what the error for too many of them recommends.
func load(size int64, methods string, open func() (io.ReadCloser, error)) ([]byte, error) {
	if size > loadBytesMax {
		return nil, tooLarge(
			"the content has %d bytes, and the client loads up to %d; read it with %s",
			size,
			loadBytesMax,
			methods,
		)
	}
	content, err := open()
	if err != nil {
		return nil, err
	}
	defer content.Close()
	buffer := bytes.NewBuffer(make([]byte, 0, size+bytes.MinRead))
	if _, err := buffer.ReadFrom(content); err != nil {
		return nil, err
	}
	return buffer.Bytes(), nil
}

// save writes a temporary file, and renames it. It closes the content.
func save(content io.ReadCloser, path string) error {
	defer content.Close()
	temporary := filepath.Join(filepath.Dir(path), ".mq9-"+randomHex(8)+".tmp")
	file, err := os.OpenFile(
		temporary,
		os.O_WRONLY|os.O_CREATE|os.O_EXCL,
		0o666,
	) // os.CreateTemp would ignore the umask
	if err != nil {
		return &os.PathError{Op: "save", Path: path, Err: errors.Unwrap(err)}
	}
	if _, err = io.Copy(file, content); err == nil {
		err = file.Sync() // the program may acknowledge the message next, and the broker then removes the content
	}
	if closing := file.Close(); err == nil {
		err = closing
	}
	if err == nil {
		err = os.Rename(temporary, path)
	}
	if err != nil {
		_ = os.Remove(temporary) // the first error is the important one
	}
	return err
}
