package mq9

// The base of the explicit forms, and the small ones: an approval, a clock, ids and random numbers.
//
// A form turns each decision that depends on timing into an outcome, and acts only in reaction to
// it. docs/design/replay.md#explicit-forms has the rows.

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"
	"uuid"
)

const (
	startSuffix  = ":start" // of the first row of a fan-out or a timeout
	formIDDigits = 12
	seedBytes    = 16
)

// form is one use of an explicit form.
type form struct {
	run  *taskRun
	name string
	// isRecorded is false inside a step, and for a message that is no task.
	isRecorded bool
}

// newForm takes the name of the call for its errors, and the name of the form for its rows.
func (t *RunningTask) newForm(ctx context.Context, call, name string) (*form, error) {
	if t == nil {
		return nil, invalidRequest("%s needs the context that the function of a worker gets", call)
	}
	if err := checkName(name, call); err != nil {
		return nil, t.noted(err)
	}
	if bytesMax := keyBytesMax - len(startSuffix); len(name) > bytesMax {
		return nil, t.noted(invalidRequest("the name of %s can have %d bytes", call, bytesMax))
	}
	step, err := t.stepOf(ctx, call)
	if err = orDefault(t.checkRunning(ctx, call), err); err != nil {
		return nil, err
	}
	f := &form{run: t.openRun(), name: name, isRecorded: t.ID != "" && step == nil}
	if f.isRecorded {
		f.run.waits.becomeDurable()
	}
	return f, nil
}

// decide returns the recorded decision, or else records what choose returns. choose gets an id that
// no other call of the task has.
func decide[T any](
	ctx context.Context,
	f *form,
	name string,
	choose func(id string) (T, error),
) (result T, err error) {
	if !f.isRecorded {
		return choose(name)
	}
	call := f.newDecision(ctx, name, nil)
	value, err := call.perform(func() error {
		if err := call.beginNewWork(); err != nil {
			return err
		}
		chosen, err := choose(f.run.stableKey(call.record.began.callID)[:formIDDigits])
		if err != nil {
			return err
		}
		return call.endDecision(chosen)
	})
	if err == nil && value.decode(&result) != nil {
		err = call.doesNotFit(fmt.Errorf("a step of the program has the name %s", name))
	}
	return result, err
}

// newDecision returns a step whose work belongs to the client.
func (f *form) newDecision(ctx context.Context, name string, input []byte) *durableCall {
	call := f.run.newCall(ctx, kindStep, name, input)
	call.isDecision, call.isVerdict = true, name == verdictName
	call.isValue = name == "mq9:now" || name == "mq9:uuid" || name == "mq9:random"
	return call
}

func (c *durableCall) endDecision(result any) error {
	value, err := valueWith(result, "decision")
	if err != nil {
		return err
	}
	return c.end(c.newRow(kindStep, value), rowExtras{})
}

// clockMs returns the time of the task: that of its broker, except that a sealed task trusts none.
func (r *taskRun) clockMs() int64 {
	if r.task.seal != nil {
		return time.Now().UnixMilli()
	}
	return r.store.nowMs()
}

// synchronizedClockMs is like clockMs, but first asks for the time if no reply has told it.
func (r *taskRun) synchronizedClockMs() (int64, error) {
	if r.task.ID != "" && r.task.seal == nil && !r.store.hasJournal.Load() {
		var reply struct {
			NowMs int64 `json:"now_ms"`
		}
		err := r.task.read(r.task.ctx, "TASK.STEPS", r.store.name, fields{"limit": 1}, &reply)
		if err != nil {
			return 0, err
		}
		r.store.onReply(reply.NowMs)
	}
	return r.clockMs(), nil
}

// --- Values that replay --------------------------------------------------------------------------

// Now returns the time of the broker. Each replay gets the same time from this call.
func (t *RunningTask) Now(ctx context.Context) (time.Time, error) {
	f, err := t.newForm(ctx, "Now", "mq9:now")
	if err != nil {
		return time.Time{}, err
	}
	timeMs, err := decide(
		ctx,
		f,
		f.name,
		func(string) (int64, error) { return f.run.synchronizedClockMs() },
	)
	if err != nil {
		return time.Time{}, err
	}
	return time.UnixMilli(timeMs).UTC(), nil
}

// UUID returns a random UUID. Each replay gets the same one from this call.
func (t *RunningTask) UUID(ctx context.Context) (string, error) {
	f, err := t.newForm(ctx, "UUID", "mq9:uuid")
	if err != nil {
		return "", err
	}
	return decide(ctx, f, f.name, func(string) (string, error) { return uuid.NewV4().String(), nil })
}

// Random returns a generator for one goroutine. Each replay gets the same numbers from it. They are
// no secrets, because the journal has their seed.
func (t *RunningTask) Random(ctx context.Context) (*rand.Rand, error) {
	f, err := t.newForm(ctx, "Random", "mq9:random")
	if err != nil {
		return nil, err
	}
	seed, err := decide(
		ctx,
		f,
		f.name,
		func(string) (string, error) { return randomHex(seedBytes), nil },
	)
	if err != nil {
		return nil, err
	}
	return rand.New(rand.NewChaCha8(sha256.Sum256([]byte(seed)))), nil
}

// --- Approval ------------------------------------------------------------------------------------

// ApproveOptions are the options of RunningTask.Approve.
type ApproveOptions struct {
	// Name names the question in the journal.
	Name string
	// Timeout is the time after which no answer means no. By default, there is no limit.
	Timeout time.Duration
	// Approvers has the same meaning as in AskOptions.
	Approvers *ApproverList
}

// Approve asks the caller as Ask does, and returns true only after a clear yes.
//
// An answer counts only for the identical question, also with a Name. Other words are asked again,
// but a named approval pauses the task once an earlier run has received its answer. Words that
// differ in each run pause it too.
func (t *RunningTask) Approve(
	ctx context.Context,
	question any,
	options ApproveOptions,
) (bool, error) {
	if options.Name != "" {
		if err := checkName(options.Name, "Approve"); err != nil {
			return false, t.noted(err)
		}
	}
	rules := AskOptions{Type: "boolean", Approvers: options.Approvers}
	ask := func(ctx context.Context) (bool, error) {
		var answer json.RawMessage
		err := t.ask(ctx, asking{
			name:     options.Name,
			question: question,
			answer:   &answer,
			options:  rules,
			isExact:  true, // a yes to "Pay 5?" must not approve "Pay 5000?"
		})
		return err == nil && string(answer) == "true", err
	}
	if options.Timeout == 0 {
		return ask(ctx)
	}
	if t.seal == nil {
		rules.Timeout, rules.Default = options.Timeout, false
		return ask(ctx)
	}

	// A broker cannot sign the default answer of a sealed task, so the worker keeps the deadline.
	isApproved, err := Timeout(ctx, "mq9:approval", options.Timeout, ask)
	if errors.Is(err, ErrExpired) {
		t.onAnswered(options.Name, Answered{IsDefault: true})
		return false, nil
	}
	return isApproved, err
}
