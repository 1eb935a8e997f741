package mq9

import (
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"
)

const (
	reasonBytesMax    = 1024
	tracebackBytesMax = 8000
	causesMax         = 8
)

// panicked is the error of a function that has panicked.
type panicked struct{ text, stack string }

func (p *panicked) Error() string { return p.text }

// traceback returns the stack of a panic, or an error with its causes. Of a long text, it returns the beginning and the end.
func (t *RunningTask) traceback(err error) string {
	if t.ID == "" || t.current.head != nil {
		return ""
	}
	var causes []string
	for cause := err; cause != nil && len(causes) < causesMax; cause = errors.Unwrap(cause) {
		causes = append(
			causes,
			fmt.Sprintf("%T: %+v", cause, cause),
		) // with the flag, errors that have a stack show it
	}
	text := strings.Join(causes, "\nCaused by: ")
	if failure := (*panicked)(nil); errors.As(err, &failure) {
		text = failure.text + "\n" + failure.stack
	}
	if half := tracebackBytesMax/2 - 3; len(text) > tracebackBytesMax {
		text = text[:half] + "\n...\n" + text[len(text)-half:]
	}
	return strings.ToValidUTF8(text, "")
}

// shortReason returns the beginning of a text for people, up to the size that the broker stores. It ends with a complete
// character.
func shortReason(text string) string {
	if len(text) > reasonBytesMax {
		end := reasonBytesMax
		for end > 0 && !utf8.RuneStart(text[end]) {
			end--
		}
		text = text[:end]
	}
	return strings.ToValidUTF8(text, "\uFFFD")
}
