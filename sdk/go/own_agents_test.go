package mq9

import (
	"maps"
	"slices"
	"testing"
)

func TestEndedAgentsAreForgottenUnlessTheirTokensAreNeeded(t *testing.T) {
	const key = "the agent key"
	agents := newOwnAgents(1)
	start := func(name, ownKey string) func() {
		return agents.add(name, name+"~"+ownerToken(ownKey, name), key)
	}
	expect := func(names ...string) {
		t.Helper()
		known := slices.Sorted(maps.Keys(agents.names))
		if !slices.Equal(known, names) || len(agents.mailboxes) != 2*len(names) {
			t.Fatalf("expected %v, found %v with %v", names, known, agents.mailboxes)
		}
	}
	release := start("twice", key)
	start("twice", key)()
	start("secret", "another key")()
	start("old", key)()
	deadLetters := agents.complete("old.dead")
	start("new", key)()
	expect("new", "secret", "twice")
	if !slices.Contains(derivedAddresses(key, "old.dead"), deadLetters) {
		t.Errorf("the agent key does not give %s", deadLetters)
	}

	agents.onMailboxRemoved("secret.dead") // The broker can create it again, with the same token.
	expect("new", "secret", "twice")
	agents.onMailboxRemoved("secret")
	release()
	expect("twice")
}
