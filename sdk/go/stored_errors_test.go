package mq9

import (
	"errors"
	"strings"
	"testing"
)

func TestReasonQuotesAnErrorWithAnyBytes(t *testing.T) {
	cutInCharacter := strings.Repeat("x", errorBytesMax-1) + "é"
	for _, text := range []string{"key-93f1", "key-93f1 \xff\xfe body", cutInCharacter} {
		err := errors.New(text)
		if !hasTextOf("busy: "+text, err) || hasTextOf("busy", err) {
			t.Errorf("wrong for %.20q", text)
		}
	}
}
