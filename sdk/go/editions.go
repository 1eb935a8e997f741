package mq9

// MQ9_EDITION switches off the rules of later releases. The table of all rules is mq9/common/config/editions.py.

import (
	"cmp"
	"os"
	"strings"
)

// edition is the minor version of a release.
type edition int

// Each rule is the first edition that has it.
const (
	namedRetries edition = 9
	keyWaits     edition = 9
)

// The default never changes.
const defaultEdition = "0.9"

var editions = map[string]edition{"0.7": 7, "0.8": 8, "0.9": 9}

// currentEdition returns the edition of this process, or an error if it is unknown.
func currentEdition() (edition, error) {
	given := os.Getenv("MQ9_EDITION")
	name := strings.TrimSuffix(cmp.Or(strings.TrimSpace(given), defaultEdition), ".0")
	if known, isKnown := editions[name]; isKnown {
		return known, nil
	}
	return 0, invalidRequest("MQ9_EDITION must be 0.7, 0.8 or 0.9, not %q", given)
}

// editionHas reports whether a rule applies to this process. Connect reports an unknown edition.
func editionHas(rule edition) bool {
	current, err := currentEdition()
	return err != nil || current >= rule
}
