package mq9

// Lists, counts and repairs the tasks that match a filter. The broker has the logic, and the client follows its cursors.

import (
	"context"
	"encoding/json"
	"time"
)

// TaskFilter selects tasks. A task must match all fields that are set: `MsgID: mq9.Ptr(orderID)`. Texts are pointers, so that
// TaskBulk can refuse an empty one instead of selecting more tasks.
type TaskFilter struct {
	// State contains states, or "open" for all tasks that have not ended.
	State   []string
	Session *string
	// Since and Until limit the time of the latest change.
	Since, Until time.Time
	MsgID        *string
	// Tags: the task has all of them.
	Tags []string
	// Waiting is a TaskStatus.WaitingCode, such as "signal" or "paused".
	Waiting *string
	// Error is a part of the reason, in any case. ErrorGroup is a group of TaskCount.
	Error, ErrorGroup *string
	// Warnings selects only tasks that have replay warnings.
	Warnings bool
}

// hasEmptyField reports whether a field is set to an empty value that withFilter omits. The broker checks the others.
func (f TaskFilter) hasEmptyField() bool {
	isEmpty := func(list []string) bool { return list != nil && len(list) == 0 }
	return isEmpty(f.State) || isEmpty(f.Tags) || (f.Session != nil && *f.Session == "")
}

// withFilter sends a request with the fields of a filter, whose session can be the name of an agent.
func (c *Client) withFilter(ctx context.Context, f TaskFilter, request func(fields) error) error {
	name := ""
	if f.Session != nil {
		name = *f.Session
	}
	return c.atAddress(ctx, name, func(session string) error {
		return request(fields{
			"state": optionalList(
				f.State,
			),
			"session":     optional(session),
			"since":       unixMs(f.Since),
			"until":       unixMs(f.Until),
			"msg_id":      setting(f.MsgID),
			"tags":        optionalList(f.Tags),
			"waiting":     setting(f.Waiting),
			"error":       setting(f.Error),
			"error_group": setting(f.ErrorGroup),
			"warnings":    optional(f.Warnings),
		})
	})
}

// callWithFilter sends a command that has the field `filter`.
func (c *Client) callWithFilter(
	ctx context.Context,
	command, mailAddress string,
	filter TaskFilter,
	body fields,
	into any,
) error {
	return c.withFilter(ctx, filter, func(selection fields) error {
		data, err := selection.body()
		if err != nil {
			return err
		}
		body["filter"] = json.RawMessage(data)
		return c.call(ctx, 0, "", body, into, command, mailAddress)
	})
}

// TaskListOptions are the fields of TaskFilter, and the page of TaskList.
type TaskListOptions struct {
	State   []string
	Session string
	Since   time.Time
	Limit   int
	After   string

	Until                             time.Time
	Tags                              []string
	MsgID, Waiting, Error, ErrorGroup string
	Warnings                          bool
}

func (o TaskListOptions) filter() TaskFilter {
	given := func(text string) *string {
		if text == "" {
			return nil
		}
		return &text
	}
	return TaskFilter{
		State:      o.State,
		Session:    given(o.Session),
		Since:      o.Since,
		Until:      o.Until,
		MsgID:      given(o.MsgID),
		Tags:       o.Tags,
		Waiting:    given(o.Waiting),
		Error:      given(o.Error),
		ErrorGroup: given(o.ErrorGroup),
		Warnings:   o.Warnings,
	}
}

// TaskList returns the tasks of a mailbox, the latest change first, without their results.
func (c *Client) TaskList(
	ctx context.Context,
	mailAddress string,
	options TaskListOptions,
) (*TaskPage, error) {
	var reply struct {
		Tasks []wireTask
		Next  string
	}
	err := c.withFilter(ctx, options.filter(), func(body fields) error {
		body["why"], body["limit"], body["after"] = true, optional(
			options.Limit,
		), optional(
			options.After,
		)
		return c.call(ctx, 0, "", body, &reply, "TASK.LIST", mailAddress)
	})
	if err != nil {
		return nil, err
	}
	page := &TaskPage{Next: reply.Next}
	for _, task := range reply.Tasks {
		page.Tasks = append(page.Tasks, task.status(c.taskID(mailAddress, task.Task)))
	}
	return page, nil
}

func (c *Client) taskID(mailAddress, name string) string {
	return publicAddress(c.names.known(mailAddress)) + "/" + name
}

// TaskCount has the number of matching tasks: in total, by state and by error.
type TaskCount struct {
	Total  int
	States map[string]int
	Errors []ErrorGroup
}

// ErrorGroup counts the reasons that differ only in their numbers and ids.
type ErrorGroup struct {
	Group string
	Count int
}

// TaskCount counts the tasks of a mailbox that match a filter.
func (c *Client) TaskCount(
	ctx context.Context,
	mailAddress string,
	filter TaskFilter,
) (*TaskCount, error) {
	for after := ""; ; {
		var reply struct {
			TaskCount
			Next string
		}
		if err := c.callWithFilter(
			ctx,
			"TASK.COUNT",
			mailAddress,
			filter,
			fields{"after": optional(after)},
			&reply,
		); err != nil {
			return nil, err
		}
		if after = reply.Next; after == "" {
			return &reply.TaskCount, nil
		}
	}
}

// BulkOptions are the options of TaskBulk. At least one field of the filter is required, and none may be empty.
type BulkOptions struct {
	TaskFilter
	// DryRun only counts.
	DryRun bool
	// Rate is the limit in tasks per second.
	Rate float64
	// FromStep is for "retry", as in Task.RetryFrom. Reason is for "cancel".
	FromStep *string
	Reason   string
	// OnProgress gets the result so far, after each request.
	OnProgress func(BulkResult)
}

// BulkResult says how many tasks match, and for how many the action has succeeded or failed.
type BulkResult struct {
	Total, Done, Failed int
	// Failures has the first 20.
	Failures []BulkFailure
	// Started is set only for "accept" and "run". As Until, it limits them to the pauses that a dry
	// run has counted.
	Started time.Time `json:"-"`
}

// BulkFailure is the error for one task, whose ID is Task.
type BulkFailure struct {
	Task, Code, Error string
}

// TaskBulk applies "retry", "cancel", "resume", "delete", or a decision of Task.Decide to all
// matching tasks. An interrupted call can be repeated: it then
// finds the tasks that are left. If the context has no deadline, each request has the Timeout of the client.
func (c *Client) TaskBulk(
	ctx context.Context,
	mailAddress, action string,
	options BulkOptions,
) (*BulkResult, error) {
	if options.hasEmptyField() {
		return nil, invalidRequest(
			"the filter State, Tags or Session is empty; without it, more tasks would match",
		)
	}
	body := fields{
		"action": action, "dry_run": optional(options.DryRun), "rate": optional(options.Rate),
		"from_step": setting(options.FromStep), "reason": optional(shortReason(options.Reason)),
	}
	for {
		var reply struct {
			BulkResult
			Next      string
			PauseMs   int64 `json:"pause_ms"`
			StartedMs int64 `json:"started_ms"`
		}
		if err := c.callWithFilter(
			ctx,
			"TASK.BULK",
			mailAddress,
			options.TaskFilter,
			body,
			&reply,
		); err != nil {
			return nil, err
		}
		reply.Started = momentMs(reply.StartedMs)
		for index, failure := range reply.Failures {
			reply.Failures[index].Task = c.taskID(mailAddress, failure.Task)
		}
		if options.OnProgress != nil {
			options.OnProgress(reply.BulkResult)
		}
		if body["after"] = reply.Next; reply.Next == "" {
			return &reply.BulkResult, nil
		}
		if err := pauseFor(ctx, time.Duration(reply.PauseMs)*time.Millisecond); err != nil {
			return nil, err
		}
	}
}
