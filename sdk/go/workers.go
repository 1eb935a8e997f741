package mq9

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"strings"
	"sync"
	"time"
)

const watchAfter = 500 * time.Millisecond // a cancellation would not stop a shorter run earlier

var (
	errWorkerStops = unavailable(ErrUnavailable, "the worker stops")
	errPanic       = errors.New("panic")
	errGoexit      = errors.New("the function has called runtime.Goexit")
)

// WorkFunc processes a message. The result is a value that JSON can represent, or a File. The consumer reports the outcome:
//
//	the function                     a task                                an ordinary message
//	returns a result                 completed, with this result           acknowledged
//	returns a *TaskFailed            failed or rejected                    moved to the dead-letter mailbox
//	gets POLICY_VIOLATION            failed                                moved to the dead-letter mailbox
//	returns an invalid call of task  failed                                moved to the dead-letter mailbox
//	returns a *RetryLater            tried again later; no attempt         tried again later; no attempt
//	returns a *RetryAt               the same, at this time                the same, at this time
//	returns another error, panics    tried again later                     tried again later
//	gets ErrSuspended                waits, without a worker               -
//	runs until its time limit        the broker counts a failed attempt    the broker counts a failed attempt
//
// The context is canceled when the function must stop: the task was canceled or waits in the broker, the attempt has reached its
// time limit, another worker has the message, or the program ends. context.Cause returns the reason.
//
// These errors also count if they are wrapped or joined.
//
// The text of an error or a panic can contain a part of the message. So for a sealed message, the broker and the log get only
// its type.
type WorkFunc func(ctx context.Context, task *RunningTask) (any, error)

// workers run the function of the program for the messages of one consumer.
type workers struct {
	consumer    *Consumer
	function    WorkFunc
	concurrency int
	loops       sync.WaitGroup
	mu          sync.Mutex
	running     map[*RunningTask]struct{} // a function that was stopped can still run when the next attempt begins
	left        chan struct{}             // has an item for each running function that no worker waits for
}

func newWorkers(consumer *Consumer, function WorkFunc, concurrency int) *workers {
	return &workers{
		consumer:    consumer,
		function:    function,
		concurrency: concurrency,
		running:     map[*RunningTask]struct{}{},
		left:        make(chan struct{}, leftFunctionsMax),
	}
}

// run processes messages until the consumer has no more.
func (w *workers) run() {
	for range w.concurrency {
		w.addLoop()
	}
	w.loops.Wait()
}

func (w *workers) addLoop() {
	w.loops.Add(1)
	go func() {
		defer w.loops.Done()
		for {
			message, _ := w.consumer.next(context.Background()) // Wait returns the error
			if message == nil {
				return
			}
			if isReplaced := w.process(message); isReplaced {
				w.consumer.addParents(-1)
				return
			}
		}
	}()
}

// replaceLoop starts a loop instead of that of a run. Another task needs its place, such as its child.
func (w *workers) replaceLoop(task *RunningTask) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if _, isRunning := w.running[task]; isRunning && !task.isReplaced {
		task.isReplaced = true
		w.consumer.addParents(1)
		w.addLoop()
	}
}

// workerName returns what the attempts of a task call this program.
func workerName() string {
	host, _ := os.Hostname() // the process id alone is useful too
	return fmt.Sprintf("%s:%d", host, os.Getpid())
}

// stop cancels all running functions.
func (w *workers) stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for task := range w.running {
		task.stop(errWorkerStops)
	}
}

// stopFunction: the program must not work on this message any more.
func (w *workers) stopFunction(msgID int64, reason error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for task := range w.running {
		if task.current.MsgID == msgID && task.lease() == nil {
			task.stop(reason)
		}
	}
}

func (w *workers) process(message *Message) (isReplaced bool) {
	consumer := w.consumer
	var task *RunningTask
	task = newRunningTask(taskWorker{
		client:      consumer.client,
		mailAddress: consumer.mailAddress,
		linger:      lingerTime,
		lease:       func() *lease { return consumer.leaseOf(message) },
		giveUpPlace: func() { w.replaceLoop(task) },
		yieldsPlace: consumer.options.Concurrency == 0, // only a number of the program is a limit
		version:     consumer.options.Version,
		isStrict:    consumer.options.Strict,
		draining:    consumer.isStopping,
		drainEnd:    &consumer.drainEnd,

		batchesOutput: !consumer.options.UnbatchedOutput,
	}, message)
	ctx := task.ctx
	defer task.stop(nil)
	if task.ID != "" {
		if held := task.lease(); held != nil {
			context.AfterFunc(ctx, func() { task.holdCleanUp(held, message.Fence) })
		}
	}
	w.mu.Lock()
	w.running[task] = struct{}{}
	w.mu.Unlock()
	watcher := time.AfterFunc(watchAfter, task.waitForEnd)
	endLimit := w.beginLimit(task)
	var result any
	err := task.load(ctx)
	span := w.startRun(task)
	if err == nil {
		result, err = w.runFunction(ctx, task)
	}
	defer closeResult(result)
	if failure := task.loadError(); failure != nil {
		err = failure
	}
	endLimit()
	watcher.Stop()
	w.mu.Lock()
	delete(w.running, task)
	w.mu.Unlock()
	task.output.flush(ctx)
	if !task.isStopped() {
		w.report(ctx, task, message, result, err)
	}
	if task.isStopped() {
		w.consumer.onReported(message, true)
	}
	span.end(task.failureOfRun(err))
	if task.isDeliveryPaused.Load() {
		consumer.onDeliveryPaused()
	}
	return task.isReplaced
}

// beginLimit stops the function at the time limit of its attempt, if it has one. The result ends this, for a function that has
// returned.
func (w *workers) beginLimit(task *RunningTask) (end func()) {
	limit := timeLimit(task.current)
	if limit == 0 {
		return func() {}
	}
	lease := task.lease()
	if lease == nil {
		return func() {}
	}
	task.limitEnd = lease.arrived.Add(limit)
	stopped := make(chan struct{})
	timer := time.AfterFunc(time.Until(task.limitEnd), func() {
		defer close(stopped)
		task.stop(tooLong(limit))
		w.consumer.onOverdue(task.current)
		w.consumer.client.logger.Warn(
			"mq9: a function is stopped at its time limit",
			"msg_id",
			task.current.MsgID,
			"limit",
			limit,
		)
	})
	return func() {
		if !timer.Stop() {
			<-stopped
		}
	}
}

// runFunction calls the function in a goroutine of its own. So a panic or runtime.Goexit ends only this attempt.
func (w *workers) runFunction(ctx context.Context, task *RunningTask) (any, error) {
	ended := make(chan struct{})
	result, err := any(nil), errGoexit
	go func() {
		defer close(ended)
		result, err = task.execute(w.function)
	}()
	if !w.waitForFunction(task, ended) {
		return nil, context.Cause(ctx)
	}
	return result, err
}

// waitForFunction returns false if the worker continues without a function that ignores its time limit, and may never end.
func (w *workers) waitForFunction(task *RunningTask, ended <-chan struct{}) bool {
	var tooLate <-chan time.Time
	if !task.limitEnd.IsZero() {
		tooLate = time.After(time.Until(task.limitEnd) + cleanUpTime)
	}
	select {
	case <-ended:
		return true
	case <-tooLate:
		<-task.ctx.Done() // in a program that was suspended, the timer of the limit can be later
	}
	select {
	case <-ended:
		return true
	case w.left <- struct{}{}:
	}
	w.consumer.client.logger.Warn(
		"mq9: a function ignores its context, and still runs after its time limit; the worker continues",
	)
	go func() { <-ended; <-w.left }()
	return false
}

// publicText is what the broker and the log may know of an error or a panic of a function.
func publicText(task *RunningTask, failure any) string {
	if task.current.head != nil && failure != any(errPanic) {
		return fmt.Sprintf("%T (no text, because the message is sealed)", failure)
	}
	return fmt.Sprint(failure)
}

// places returns the functions on the stack with their lines. debug.Stack also shows their arguments.
func places() string {
	var text strings.Builder
	callers := make([]uintptr, 1000)
	frames := runtime.CallersFrames(callers[:runtime.Callers(2, callers)])
	for hasMore := true; hasMore; {
		var frame runtime.Frame
		frame, hasMore = frames.Next()
		fmt.Fprintf(&text, "%s\n\t%s:%d\n", frame.Function, frame.File, frame.Line)
	}
	return text.String()
}

// isInFunction reports whether the function of a worker has called the client. Waiting for the end of the work would then last
// for ever.
func isInFunction() bool { return strings.Contains(places(), "(*workers).runFunction") }

// releaseOptions returns the acknowledgement for a *RetryLater or a *RetryAt, and false for other errors.
func releaseOptions(task *RunningTask, err error) (AckOptions, bool) {
	options, returned := AckOptions{Outcome: "release"}, err
	switch later, at := (*RetryLater)(nil), (*RetryAt)(nil); {
	case errors.As(err, &later):
		err, options.Reason, options.Delay = later, later.Reason, orDefault(
			later.Delay,
			time.Minute,
		)
	case errors.As(err, &at) && at.Time.Unix() > 0:
		err, options.Reason, options.At = at, at.Reason, at.Time
	case at != nil: // the broker knows no time before 1970
		err, options.Reason, options.Delay = at, at.Reason, Now
	default:
		return options, false
	}
	if task.seal != nil {
		options.Reason = publicText(task, err)
	}
	options.raised = Ptr(task.quotesError(options.Reason))
	return task.withinTimeouts(options, returned), true
}

// report tells the broker what the function has returned.
func (w *workers) report(
	ctx context.Context,
	task *RunningTask,
	message *Message,
	result any,
	err error,
) {
	logger := w.consumer.client.logger
	isReported, isSuspended := true, task.isSuspended()
	if isInterrupted, release := task.interrupt(ctx); isInterrupted {
		if isSuspended, err = false, release; release == nil {
			return
		}
	}
	if err == nil && !isSuspended && !w.consumer.options.ManualAck && task.lease() != nil {
		isReported, err = task.complete(ctx, result)
	} else if err == nil && !isSuspended {
		isReported = false // the function acknowledges its messages itself
	}
	failed := (*TaskFailed)(nil)
	release, isLater := releaseOptions(task, err)
	err = task.withFinalFailure(err)
	switch {
	case isSuspended:
		err = nil
	case message.Task != "" && task.missingKeyIn(err) != nil && !errors.As(err, &failed):
		waiting := waitingAck(logger, message, publicReason(missingKeyIn(err)))
		if err = w.consumer.giveBack(ctx, message, waiting); err == nil {
			return
		}
	case !task.isLoaded && withCode(err, "NOT_SEALED") != nil:
		w.consumer.refuse(ctx, message, "NOT_SEALED: "+err.Error())
		return
	case errors.As(err, &failed):
		logger.Error(
			"mq9: the function has failed",
			"msg_id",
			message.MsgID,
			"reason",
			publicText(task, failed),
		)
		err = task.fail(ctx, failed, task.traceback(err))
	case isLater:
		delay := max(0, release.Delay, time.Until(release.At))
		logger.Info(
			"mq9: a message waits",
			"msg_id",
			message.MsgID,
			"delay",
			delay,
			"reason",
			release.Reason,
		)
		if err = w.consumer.giveBack(ctx, message, release); err == nil {
			return
		}
	case err != nil:
		if message.head != nil {
			err = errors.New(publicText(task, err))
		}
		logger.Error("mq9: the function has failed", "msg_id", message.MsgID, "error", err)
		retry := AckOptions{Outcome: "retry", Reason: err.Error(), traceback: task.traceback(err)}
		if err = w.consumer.giveBack(ctx, message, retry); err == nil {
			return
		}
	}
	switch {
	case err != nil:
		logger.Warn(
			"mq9: a message is delivered again when its lease expires",
			"msg_id",
			message.MsgID,
			"error",
			err,
		)
		w.consumer.onReported(message, true)
	case isReported:
		w.consumer.onReported(message, false)
	default:
		w.consumer.onHandled(message)
	}
}
