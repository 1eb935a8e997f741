package mq9

// Task groups: many tasks of one mailbox that a caller submits and follows together. docs/build/tasks.md has the rules.
//
// The broker knows each task of a group by its index. So a caller can send all tasks again, and only the missing ones are new.
//
// The id of a sealed group also names its agent and contains an id, as that of a sealed task does. The id of the first message of
// each task follows from this id and the index. So the broker cannot exchange the results of two tasks.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"reflect"
	"sync"
	"time"
)

const (
	groupTasksMax    = 100_000         // the limit of the broker
	batchRequestsMax = 100             // requests in flight; they share a commit
	batchBytesMax    = 4 * 1024 * 1024 // of their payloads, so that the last one is answered before its deadline
)

// TaskGroupStatus is the state of a task group: the broker has Sent of its Count tasks, and States counts them.
type TaskGroupStatus struct {
	Count  int
	Sent   int
	States map[string]int
	// Ended: no more tasks will end.
	Ended    bool
	Canceled bool
}

// TaskGroup contains tasks that any client can follow with the ID. The ID is a secret, as that of a task.
type TaskGroup struct {
	ID string

	client *commands
	parts  idParts
}

type wireTaskGroup struct {
	TaskGroupStatus
	Tasks        []wireMember `json:"tasks"`
	Next         int          `json:"next"`
	Questions    []wireMember `json:"questions"`
	NextQuestion int64        `json:"next_question"`
}

type wireMember struct {
	Index      int             `json:"index"`
	Task       string          `json:"task"`
	Generation int64           `json:"generation"` // of a question
	Question   json.RawMessage `json:"question"`   // of a subtask
}

// TaskGroup returns the task group with this id, for example one that another process has submitted.
func (c *Client) TaskGroup(id string) (*TaskGroup, error) {
	parts, err := splitID(id, "a task group: ADDRESS/GROUP", c.keys)
	if err != nil {
		return nil, err
	}
	return &TaskGroup{id, &c.commands, parts}, nil
}

// Status returns the state of the group now.
func (g *TaskGroup) Status(ctx context.Context) (*TaskGroupStatus, error) {
	var status TaskGroupStatus
	if err := g.client.call(
		ctx,
		0,
		"",
		fields{"limit": 0},
		&status,
		"TASKGROUP.GET",
		g.parts.address,
		g.parts.name,
	); err != nil {
		return nil, err
	}
	return &status, nil
}

// AsCompleted returns each task when it has ended, also without a result. Its Index is the position of its payload. The loop ends
// after an error.
func (g *TaskGroup) AsCompleted(ctx context.Context) iter.Seq2[*Task, error] {
	return func(yield func(*Task, error) bool) {
		for page, err := range g.pages(ctx) {
			if err != nil {
				yield(nil, err)
				return
			}
			for _, item := range page.Tasks {
				if !yield(g.task(item.Task, item.Index), nil) {
					return
				}
			}
		}
	}
}

// Questions returns each task that waits for an answer, once for each question, until the group has ended. Its Question is what it
// or one of its subtasks asks, and its Answer answers this question. The loop ends after an error.
func (g *TaskGroup) Questions(ctx context.Context) iter.Seq2[*Task, error] {
	return g.questions(ctx, taskWait)
}

// OpenQuestions is like Questions, but returns only the tasks that wait now.
func (g *TaskGroup) OpenQuestions(ctx context.Context) iter.Seq2[*Task, error] {
	return g.questions(ctx, 0)
}

// questions waits for new ones, unless laterWait is 0. The first request lists those that are open already.
func (g *TaskGroup) questions(
	ctx context.Context,
	laterWait time.Duration,
) iter.Seq2[*Task, error] {
	return func(yield func(*Task, error) bool) {
		for after, wait := int64(0), time.Duration(0); ; wait = laterWait {
			page, err := g.page(
				ctx,
				wait,
				fields{"after": groupTasksMax, "questions_after": after, "subtasks": true},
			) // no end of a task ends the wait
			if err != nil {
				yield(nil, err)
				return
			}
			for _, item := range page.Questions {
				task := g.task(item.Task, item.Index)
				if isOpen, err := task.takeQuestion(ctx, item); err != nil {
					yield(nil, err)
					return
				} else if isOpen && !yield(task, nil) {
					return
				}
			}
			if page.Ended || page.NextQuestion == after && laterWait == 0 {
				return
			}
			after = page.NextQuestion
		}
	}
}

// takeQuestion sets Question. False: the caller cannot answer it.
func (t *Task) takeQuestion(ctx context.Context, item wireMember) (bool, error) {
	if item.Question != nil {
		return t.setQuestion(item.Question)
	}
	return t.readQuestion(ctx, item.Generation)
}

// Results waits until all tasks have ended, and stores their results in the order of the payloads in `into`: a pointer to a
// slice, or nil to ignore them.
//
// The error contains a *TaskFailed as soon as one task has ended without a result, and is ErrTimeout at the deadline of the
// context. The other tasks continue in both cases.
func (g *TaskGroup) Results(ctx context.Context, into any) error {
	if into == nil {
		into = &[]any{}
	}
	target := reflect.ValueOf(into)
	if target.Kind() != reflect.Pointer || target.Elem().Kind() != reflect.Slice {
		return invalidRequest("Results needs a pointer to a slice, not a %T", into)
	}
	var results reflect.Value
	var isCompleted map[int]bool
	start := time.Now()
	for page, err := range g.pages(ctx) {
		if err != nil {
			return g.client.errorAtLimit(ctx, err, start)
		}
		if isCompleted == nil {
			count := max(0, min(page.Count, groupTasksMax))
			results, isCompleted = reflect.MakeSlice(
				target.Elem().Type(),
				count,
				count,
			), map[int]bool{}
		}
		var calls groupCalls
		for _, item := range page.Tasks {
			if item.Index < 0 || item.Index >= results.Len() || isCompleted[item.Index] {
				continue // a correct broker names each index once
			}
			isCompleted[item.Index] = true
			calls.start(item.Index, func() error {
				return g.task(item.Task, item.Index).
					Result(ctx, results.Index(item.Index).Addr().Interface())
			})
		}
		if err := calls.wait(); err != nil {
			return err
		}
	}
	if missing := results.Len() - len(isCompleted); missing > 0 {
		return &TaskFailed{
			fmt.Sprintf("the group has ended without %d of its %d tasks", missing, results.Len()),
			"canceled",
		}
	}
	target.Elem().Set(results)
	return nil
}

// Cancel cancels all tasks that have not ended.
func (g *TaskGroup) Cancel(ctx context.Context, reason string) error {
	body := fields{"reason": optional(shortReason(reason))}
	return g.client.call(
		ctx,
		0,
		"",
		body,
		&struct{}{},
		"TASKGROUP.CANCEL",
		g.parts.address,
		g.parts.name,
	)
}

// pages returns the tasks in the order of their ends.
func (g *TaskGroup) pages(ctx context.Context) iter.Seq2[*wireTaskGroup, error] {
	return func(yield func(*wireTaskGroup, error) bool) {
		for after, isQuestionLogged := 0, false; ; {
			page, err := g.page(ctx, taskWait, fields{"after": after})
			if err == nil && len(page.Questions) > 0 && len(page.Tasks) == 0 && !isQuestionLogged {
				text := "mq9: a task of a group waits for an answer: use Questions, or `mq9 task group questions`"
				g.client.logger.Warn(text, "mailbox", publicAddress(g.parts.address))
				isQuestionLogged = true
			}
			if !yield(page, err) || err != nil ||
				page.Ended && (len(page.Tasks) == 0 || page.Next >= page.Sent) {
				return
			}
			after = page.Next
		}
	}
}

func (g *TaskGroup) page(
	ctx context.Context,
	wait time.Duration,
	body fields,
) (*wireTaskGroup, error) {
	body["limit"], body["max_wait_ms"] = batchRequestsMax, wait.Milliseconds()
	return follow(ctx, g.client, g.parts.address, func() (*wireTaskGroup, error) {
		reply := &wireTaskGroup{}
		return reply, g.client.call(
			ctx,
			wait,
			"",
			body,
			reply,
			"TASKGROUP.GET",
			g.parts.address,
			g.parts.name,
		)
	})
}

func (g *TaskGroup) task(name string, index int) *Task {
	parts := g.parts
	if parts.name = name; parts.keyID != "" {
		parts.sealedID = g.firstID(index)
	}
	task := parts.task(g.client)
	task.Index = index
	return task
}

// firstID returns the id of the envelope that opens a task of a sealed group.
func (g *TaskGroup) firstID(index int) string {
	return envelopeID(fmt.Sprintf("%s.%d", g.parts.sealedID, index))
}

// --- Submitting -----------------------------------------------------------------------------------------------------

// groupMessage is the payload of one task of a group, and its mq9-type.
type groupMessage struct {
	data []byte
	kind string
}

// SubmitMany opens one task for each item of payloads, which is a slice of any type. The options are those of Submit, without Key.
//
// With the same MsgID and payloads, a caller that was restarted gets its group again, and the missing tasks are sent. Without
// MsgID, a call that fails cancels the tasks that it has sent. If the context has no deadline, each request has the Timeout of the
// client.
func (c *Client) SubmitMany(
	ctx context.Context,
	mailAddress string,
	payloads any,
	options SendOptions,
) (*TaskGroup, error) {
	if err := c.checkGroup(mailAddress, options); err != nil {
		return nil, err
	}
	messages, err := groupMessages(payloads)
	if err != nil {
		return nil, err
	}
	holder, err := c.pin(ctx, mailAddress, &options)
	if err != nil {
		return nil, err
	}
	var reply struct {
		Group     string `json:"group"`
		Duplicate bool   `json:"duplicate"`
	}
	msgID := orDefault(options.MsgID, c.ids.next())
	if err := c.call(
		ctx,
		0,
		msgID,
		c.keys.groupFields(messages, options),
		&reply,
		"TASKGROUP.CREATE",
		holder,
	); err != nil {
		return nil, err
	}
	mailAddress = c.names.known(mailAddress)
	parts := idParts{address: publicAddress(c.names.known(holder)), name: reply.Group}
	if options.SealFor != "" {
		parts.keyID, parts.sealedID = c.keys.byName[options.SealFor].id, envelopeID(options.MsgID)
	}
	group, err := c.TaskGroup(parts.String())
	if err != nil {
		return nil, err
	}
	if reply.Duplicate {
		status, err := group.Status(ctx)
		if err != nil {
			return nil, err
		}
		if status.Canceled || status.Sent == status.Count {
			return group, nil
		}
	}
	err = group.send(ctx, mailAddress, messages, options)
	if err == nil ||
		errors.Is(err, ErrTaskEnded) { // the second one: somebody has canceled the group
		return group, nil
	}
	if options.MsgID == "" { // no program could get the results of the tasks that are sent; the first error is the important one
		_ = group.Cancel(context.WithoutCancel(ctx), "not all tasks of the group could be sent")
	}
	return nil, err
}

// checkGroup returns the errors that need no broker, so that nothing is sent then.
func (c *Client) checkGroup(mailAddress string, options SendOptions) error {
	if options.Key != "" {
		return invalidRequest("SubmitMany has no Key: each task would replace the one before it")
	}
	_, err := sendItem(mailAddress, "", options, c.keys)
	return err
}

func groupMessages(payloads any) ([]groupMessage, error) {
	items := reflect.ValueOf(payloads)
	if items.Kind() != reflect.Slice && items.Kind() != reflect.Array ||
		items.Type().Elem().Kind() == reflect.Uint8 {
		return nil, invalidRequest(
			"payloads must be a slice with one payload for each task, not a %T",
			payloads,
		)
	}
	if items.Len() == 0 || items.Len() > groupTasksMax {
		return nil, invalidRequest(
			"payloads has %d items: a group has 1 to %d tasks",
			items.Len(),
			groupTasksMax,
		)
	}
	messages := make([]groupMessage, items.Len())
	for index := range messages {
		data, kind, err := encodePayload(items.Index(index).Interface())
		if err != nil {
			return nil, naming(index, err)
		}
		messages[index] = groupMessage{data, kind}
	}
	return messages, nil
}

// send sends the tasks in their order. It waits for the replies only after a batch.
func (g *TaskGroup) send(
	ctx context.Context,
	mailAddress string,
	messages []groupMessage,
	options SendOptions,
) error {
	options.MsgID = "" // that of the group; each request gets its own
	for index := 0; index < len(messages); {
		var calls groupCalls
		for end, size := min(index+batchRequestsMax, len(messages)), 0; index < end && size < batchBytesMax; index++ {
			message, published := messages[index], newEvent()
			extra := g.postOptions(index, message.kind, options)
			extra.onPublished = published.set
			calls.start(index, func() error {
				defer published.set()
				_, err := g.client.post(ctx, mailAddress, message.data, options, extra)
				return err
			})
			if <-published.done(); calls.hasFailed() {
				break
			}
			size += len(message.data)
		}
		if err := calls.wait(); err != nil {
			return err
		}
	}
	return nil
}

func (g *TaskGroup) postOptions(index int, kind string, options SendOptions) postOptions {
	extra := postOptions{
		headers: map[string]string{
			"mq9-task":       "new",
			"mq9-task-group": fmt.Sprintf("%s.%d", g.parts.name, index),
		},
	}
	if kind != "" && options.Headers[typeHeader] == "" {
		extra.headers[typeHeader] = kind
	}
	if options.SealFor != "" {
		extra.head = Ptr(newHead("message", g.parts.address, g.firstID(index), ""))
	}
	return extra
}

// groupCalls are calls for tasks of a group that run at the same time.
type groupCalls struct {
	running sync.WaitGroup
	mu      sync.Mutex
	started int
	first   int // of the calls that have failed, the one that was started first
	err     error
}

// start makes the call for the task with this index.
func (c *groupCalls) start(index int, call func() error) {
	c.started++
	number := c.started
	c.running.Add(1)
	go func() {
		defer c.running.Done()
		err := call()
		c.mu.Lock()
		defer c.mu.Unlock()
		if err != nil && (c.err == nil || number < c.first) {
			c.first, c.err = number, naming(index, err)
		}
	}()
}

func (c *groupCalls) hasFailed() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err != nil
}

// wait waits for all calls, and returns the error of the first one that has failed.
func (c *groupCalls) wait() error {
	c.running.Wait()
	return c.err
}

// naming adds the index of the task to an error.
func naming(index int, err error) error {
	return fmt.Errorf("the task for payloads[%d]: %w", index, err)
}
