package mq9

// Runs the random programs of sdk/conformance/replay. The README of the suite specifies this.
//
// A scoped program uses the explicit forms for semaphores and races, as the manual advises.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"time"
)

const jitterMax = 20 * time.Millisecond

var interpreterFeatures = []string{
	"parallel", "io", "waits", "races", "varying", "shared", "sets", "scopes", "releases",
	"item inputs",
}

type programNode struct {
	Kind, Path, Name, Form, Shared string
	Children                       []*programNode
	Shuffled                       bool
	FirstIO                        bool `json:"first_io"`
	ThenIO                         bool `json:"then_io"`
	IsChanged                      bool `json:"is_changed"`
	Limit, Take, Ms                int
	FromRun                        int `json:"from_run"`
}

type randomProgram struct {
	Seed, Stride, Crashes int
	Varying, Release      string
	Scoped, Retries       bool
	InContract            bool `json:"in_contract"`
	Root                  *programNode
}

type overloaded struct {
	Path  string
	Token float64
}

func (e *overloaded) Error() string { return e.Path + " is overloaded" }

// lane has the workers of one mailbox, one after another.
type lane struct {
	echo  string
	crash chan struct{}

	mu            sync.Mutex // also protects its runs
	known         map[string]bool
	runs, crashes map[int]int
}

func interpret(url, echo string, addresses []string) {
	quiet := slog.New(slog.NewTextHandler(io.Discard, nil))
	client, err := Connect(url, ConnectOptions{Timeout: time.Minute, Logger: quiet})
	if err != nil {
		panic(err)
	}
	emit(map[string]any{"features": interpreterFeatures})
	for _, address := range addresses {
		l := &lane{
			echo:    echo,
			crash:   make(chan struct{}, 1),
			known:   map[string]bool{},
			runs:    map[int]int{},
			crashes: map[int]int{},
		}
		go func() {
			for {
				worker := client.Work(address, l.work, ConsumeOptions{})
				<-l.crash
				worker.Stop()
			}
		}()
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
}

// programRun is one run of a program.
type programRun struct {
	randomProgram
	lane                 *lane
	task                 *RunningTask
	number, news         int
	token                string
	isCrashing, hasEnded bool
}

func (l *lane) work(ctx context.Context, task *RunningTask) (any, error) {
	r := &programRun{lane: l, task: task, token: randomHex(8)}
	if err := task.Message.Decode(&r.randomProgram); err != nil {
		return nil, err
	}
	task.linger = 2 * jitterMax // so that some waits suspend the task
	r.locked(func() {
		if l.runs[r.Seed]++; l.runs[r.Seed] == 1 {
			r.Release = "none"
		}
		r.number = l.runs[r.Seed]
	})
	defer r.locked(func() { r.hasEnded = true })
	err := r.run(ctx, r.Root)
	if isProgramFailure(err) && !r.InContract {
		err = r.decide(ctx, "failure", failureName(err))
	} else if isProgramFailure(err) && r.Retries {
		err = errors.Join(err, &RetryLater{Delay: Now})
	}
	if err == nil {
		err = r.call(ctx, &programNode{Kind: "step", Name: "end", Path: "end", Form: "input"})
	}
	var isCrashing bool
	if r.locked(func() { isCrashing = r.isCrashing }); isCrashing {
		return nil, untilEnd(ctx)
	}
	return nil, err
}

func failureName(err error) string {
	switch {
	case errors.As(err, new(*overloaded)):
		return "overloaded"
	case errors.As(err, new(*TaskFailed)):
		return "failed"
	case errors.Is(err, context.DeadlineExceeded):
		return "late"
	}
	return ""
}

func isProgramFailure(err error) bool { return failureName(err) != "" }

func jitter(isWanted bool) time.Duration {
	if !isWanted || rand.IntN(2) == 0 {
		return 0
	}
	return rand.N(jitterMax)
}

func (r *programRun) locked(function func()) {
	r.lane.mu.Lock()
	defer r.lane.mu.Unlock()
	function()
}

// print needs the lock.
func (r *programRun) print(kind, path string, value any) {
	if !r.hasEnded {
		line, _ := json.Marshal([]any{r.Seed, r.number, kind, path, value})
		fmt.Println(string(line))
	}
}

func (r *programRun) observe(kind, path string, value any) {
	l, key := r.lane, fmt.Sprint(r.Seed, " ", path)
	r.locked(func() {
		if r.isCrashing || r.hasEnded {
			return
		}
		if r.print(kind, path, value); !l.known[key] {
			l.known[key] = true
			r.news++
		}
		if l.crashes[r.Seed] < r.Crashes && r.news == r.Stride {
			l.crashes[r.Seed]++
			r.isCrashing = true
			l.crash <- struct{}{}
		}
	})
}

func (r *programRun) run(ctx context.Context, node *programNode) error {
	if node.Children != nil {
		return r.block(ctx, node)
	}
	time.Sleep(jitter(node.FirstIO))
	if node.IsChanged && r.Release == "added step" {
		added := &programNode{Kind: "step", Name: "added", Path: node.Path + "+", Form: "input"}
		if err := r.call(ctx, added); err != nil {
			return err
		}
	}
	err := r.call(ctx, node)
	time.Sleep(jitter(node.ThenIO))
	return err
}

// --- Calls ---------------------------------------------------------------------------------------

func (r *programRun) call(ctx context.Context, node *programNode) error {
	result, err := r.begin(ctx, node)
	var own *overloaded
	switch kinds := map[string]string{"sleep": "other", "signal": "signal", "poll": "signal"}; {
	case err == nil:
		r.observe(orDefault(kinds[node.Kind], "own"), node.Path, result)
	case errors.As(err, &own):
		r.observe("own", node.Path, []any{own.Path, own.Token, own.Error()})
	case isProgramFailure(err):
		r.observe("other", node.Path, []any{failureName(err), "failed"})
	}
	return err
}

func (r *programRun) begin(ctx context.Context, node *programNode) (result any, err error) {
	extras := map[string]string{
		"stable":    "v1",
		"token":     r.token,
		"uuid":      randomHex(8),
		"sometimes": []string{"v1", "v1", r.token}[rand.IntN(3)],
	}
	payload := map[string]any{"path": node.Path, "shared": node.Shared, "extra": extras[r.Varying]}
	pause := jitterMax * time.Duration(node.Path[len(node.Path)-1]-'0')
	switch task, name := r.task, node.Name; node.Kind {
	case "sleep":
		err = task.Sleep(ctx, name, jitterMax+2*pause)
	case "signal":
		_, err = task.WaitFor(ctx, name, &result, WaitOptions{})
	case "poll":
		_, err = task.WaitFor(ctx, name, &result, WaitOptions{Timeout: orDefault(pause, Now)})
	case "question":
		err = task.AskNamed(ctx, name, payload, &result, AskOptions{})
	case "subtask":
		err = task.CallNamed(ctx, name, r.lane.echo, payload, &result, SendOptions{})
	default:
		return r.step(ctx, node, payload)
	}
	return result, err
}

func (r *programRun) step(ctx context.Context, node *programNode, input any) (any, error) {
	options := map[string]StepOptions{
		"retried": {Attempts: 2, RetryDelay: []time.Duration{jitterMax / 2}},
		"slow":    {Timeout: jitterMax / 4},
	}[node.Kind]
	if node.Form == "input" || r.Release == "added key" { // an Input is the key of a step in Go
		options.Input = input
	}
	work := func(ctx context.Context, _ *RunningTask) (any, error) {
		r.locked(func() { r.print("key", node.Path, StepKey(ctx)) })
		if err := pauseFor(ctx, jitter(true)); err != nil {
			return nil, err
		}
		if (node.Kind == "flaky" || node.Kind == "retried") && rand.IntN(2) == 0 {
			return nil, &overloaded{node.Path, rand.Float64()}
		}
		return []any{node.Path, rand.Float64()}, nil
	}
	return StepWith(ctx, node.Name, work, options)
}

// decide acts on a choice. One that depends on timing counts when its step is stored.
func (r *programRun) decide(ctx context.Context, path, choice string) error {
	step := &programNode{Kind: "step", Name: "decide", Path: path + "=" + choice, Form: "input"}
	err := r.call(ctx, step)
	r.locked(func() {
		if err == nil && !r.isCrashing {
			r.print("other", path, choice)
		}
	})
	return err
}

// --- Blocks --------------------------------------------------------------------------------------

func (r *programRun) block(ctx context.Context, node *programNode) error {
	children := slices.Clone(node.Children)
	if node.Shuffled {
		rand.Shuffle(
			len(children),
			func(a, b int) { children[a], children[b] = children[b], children[a] },
		)
	}
	switch node.Kind {
	case "sequence":
		for _, child := range children {
			if err := r.run(ctx, child); err != nil {
				return err
			}
		}
		return nil
	case "except", "finally":
		err := r.run(ctx, children[0])
		if err == nil && node.Kind == "except" || err != nil && !isProgramFailure(err) {
			return err
		}
		if second := r.run(ctx, children[1]); second != nil || node.Kind == "except" {
			return second
		}
		return err
	case "queue":
		return r.queue(ctx, children)
	case "map", "completions", "timeout", "fallback", "patch":
		return r.contractBlock(ctx, node)
	}
	if r.Scoped && node.Kind != "gather" {
		return r.inForm(ctx, node, children)
	}
	return r.inGoroutines(ctx, node, children)
}

func (r *programRun) contractBlock(ctx context.Context, node *programNode) (err error) {
	children, options := node.Children, MapOptions[*programNode]{Limit: node.Limit}
	run := func(ctx context.Context, child *programNode) (any, error) {
		return nil, r.run(ctx, child)
	}
	switch node.Kind {
	case "map":
		_, err = Map(ctx, node.Name, children, run, options)
	case "completions":
		place := 0
		for done, err := range AsCompleted(ctx, node.Name, children, run, options) {
			if place++; err == nil {
				err = r.decide(ctx, fmt.Sprintf("%s.%d", node.Path, place), done.Item.Path)
			}
			if err != nil || place == node.Take {
				return err
			}
		}
	case "timeout":
		block := func(ctx context.Context) (any, error) { return run(ctx, children[0]) }
		_, err = Timeout(ctx, node.Name, time.Duration(node.Ms)*time.Millisecond, block)
		if errors.Is(err, ErrExpired) {
			return r.run(ctx, children[1])
		}
	case "fallback":
		if err = r.run(ctx, children[0]); errors.As(err, new(*TaskFailed)) {
			return r.run(ctx, children[1])
		}
	case "patch":
		if r.number >= node.FromRun && r.task.Patched(node.Name) {
			return r.run(ctx, children[0])
		}
	}
	return err
}

// onCompleted reports whether the block needs further children.
func (r *programRun) onCompleted(
	ctx context.Context,
	node, child *programNode,
	place int,
) (needsMore bool, err error) {
	switch node.Kind {
	case "race":
		return false, r.decide(ctx, node.Path, child.Path)
	case "as_completed":
		return true, r.decide(ctx, fmt.Sprintf("%s.%d", node.Path, place), child.Path)
	}
	return true, nil
}

func (r *programRun) inForm(ctx context.Context, node *programNode, children []*programNode) error {
	options := MapOptions[*programNode]{Key: func(child *programNode) any { return child.Path }}
	if node.Kind == "semaphore" {
		options.Limit = 2
	}
	run := func(ctx context.Context, child *programNode) (any, error) {
		return nil, r.run(ctx, child)
	}
	place := 0
	for done, err := range AsCompleted(ctx, "block", children, run, options) {
		if err != nil {
			return err
		}
		if needsMore, err := r.onCompleted(ctx, node, done.Item, place); !needsMore || err != nil {
			return err
		}
		place++
	}
	return nil
}

func (r *programRun) inGoroutines(
	ctx context.Context,
	node *programNode,
	children []*programNode,
) error {
	type ending struct {
		child *programNode
		err   error
	}
	ends, permits := make(chan ending, len(children)), make(chan struct{}, len(children))
	if node.Kind == "semaphore" {
		permits = make(chan struct{}, 2)
	}
	for _, child := range children {
		own := ctx
		if r.Scoped || r.Release == "added scopes" {
			own = Branch(ctx, child.Path)
		}
		go func() {
			time.Sleep(jitter(child.FirstIO && node.Kind == "semaphore"))
			permits <- struct{}{}
			defer func() { <-permits }()
			ends <- ending{child, r.run(own, child)}
		}()
	}
	for place := range children {
		end := <-ends
		if end.err != nil {
			return end.err
		}
		if needsMore, err := r.onCompleted(ctx, node, end.child, place); !needsMore || err != nil {
			return err
		}
	}
	return nil
}

func (r *programRun) queue(ctx context.Context, children []*programNode) error {
	jobs, ends := make(chan *programNode, len(children)), make(chan error, 2)
	for _, child := range children {
		jobs <- child
	}
	close(jobs)
	for range 2 {
		go func() {
			for child := range jobs {
				if err := r.run(ctx, child); err != nil {
					ends <- err
					return
				}
			}
			ends <- nil
		}()
	}
	if err := <-ends; err != nil {
		return err
	}
	return <-ends
}
