package mq9

import (
	"context"
	"strings"
	"testing"
	"time"
)

// Options and records that programs of earlier releases can compare.
var _ = []bool{
	ApproveOptions{} == ApproveOptions{},
	StoredStep{} == StoredStep{},
	Webhook{} == Webhook{},
}

type guestName struct{ Name string }

type guest struct {
	guestName
	Nights int `json:"nights"`
	Pets   []struct{ Kind string }
	Floors [2]int
}

func askForGuest(ctx context.Context, task *RunningTask) (any, error) {
	var answer guest
	err := task.Ask(ctx, "Who?", &answer)
	return answer.Nights, err
}

func TestRefusalNamesTheField(t *testing.T) {
	for answer, reason := range map[string]string{
		`{"name":"Ana","night":3,"pets":[],"floors":[1,2]}`: "answer: it lacks nights, and has the unknown night",
		`{"name":"Ana","nights":3,"pets":[{"knd":"cat"}]}`:  "answer.pets[0]: it lacks Kind",
		`{"nights":"three"}`: "nights",
		`{"floors":[1,2,3]}`: "answer.floors: a [2]int cannot have 3 items",
		`null`:               "it is null",
		`19,90`:              "cannot unmarshal",
	} {
		script := Script{Answers: map[string]any{"Who?": answer}}
		_, err := Simulate(context.Background(), askForGuest, "", script)
		if err == nil || !strings.Contains(err.Error(), reason) {
			t.Errorf("%s: %v", answer, err)
		}
	}
}

func TestAnswerMayLackFieldsOrHaveMore(t *testing.T) {
	for _, answer := range []string{`{"nights":3,"user":"bob"}`, `{"name":"Ana","nights":3,"pets":[],"floors":[1,2],"car":1}`} {
		script := Script{Answers: map[string]any{"Who?": InOrder{"many", answer}}}
		outcome := mustSimulate(t, askForGuest, "", script)
		expectEqual(t, []any{outcome.Result, len(outcome.Questions)}, []any{3.0, 2})
	}
}

func TestAcceptedAnswerKeepsItsVerdict(t *testing.T) {
	mistyped := &row{own: &rowValue{Result: []byte(`{"night":3}`)}}
	call := asking{answer: &guest{}}
	expectEqual(t, call.judge(&askedQuestion{row: mistyped, isUnread: true}), false)
	expectEqual(t, call.judge(&askedQuestion{row: mistyped}), true)
	expectEqual(t, call.judge(&askedQuestion{row: mistyped, isRepeated: true}), true)
}

func TestDefaultNeverReopensItsQuestion(t *testing.T) {
	outcome := mustSimulate(t, func(ctx context.Context, task *RunningTask) (any, error) {
		options := AskOptions{Timeout: time.Hour, Default: map[string]int{"night": 1}}
		err := task.AskWith(ctx, "Who?", &guest{}, options)
		return err == nil && task.LastAnswer("").IsDefault, err
	}, "", Script{})
	expectEqual(t, []any{outcome.Result, len(outcome.Questions)}, []any{true, 1})
}

func TestSimulationEnforcesApprovers(t *testing.T) {
	refund := func(ctx context.Context, task *RunningTask) (any, error) {
		options := ApproveOptions{Name: "refund", Approvers: Approvers("group:finance")}
		if _, err := task.Approve(ctx, "Refund?", options); err != nil {
			return nil, err
		}
		record := task.LastAnswer("refund")
		return record.User + " for " + record.OnBehalfOf, task.Sleep(ctx, "later", time.Hour)
	}
	answer := AnswerBy{User: "ana", OnBehalfOf: "Bob", Value: true}
	_, err := Simulate(context.Background(), refund, "", Script{Answers: map[string]any{"refund": answer}})
	expectEqual(t, err != nil && strings.Contains(err.Error(), "none of the approvers"), true)
	answer.Groups = []string{"finance"}
	outcome := mustSimulate(t, refund, "", Script{Answers: map[string]any{"refund": answer}})
	expectEqual(t, outcome.Result, "ana for Bob")
}
