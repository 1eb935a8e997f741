package mq9

import (
	"context"
	"net/http"
	"net/http/httptest"
	"runtime/pprof"
	"testing"
)

// The reader of an idle connection inherits the label of the function that has made a request. If
// it counted as a goroutine of that function, the run would look busy and never be suspended.
func TestIdleConnectionsBelongToTheLibrary(t *testing.T) {
	for _, version := range []int{1, 2} {
		server := httptest.NewUnstartedServer(http.NotFoundHandler())
		server.EnableHTTP2 = version == 2
		server.StartTLS()
		defer server.Close()

		label := newRunLabel()
		pprof.Do(t.Context(), pprof.Labels(runLabel, label), func(context.Context) {
			response, err := server.Client().Get(server.URL)
			if err != nil {
				t.Fatal(err)
			}
			defer response.Body.Close()
			expectEqual(t, response.ProtoMajor, version)
		})

		stacks := labeledStacks()[label]
		expectEqual(t, len(stacks) > 0, true)
		for _, addresses := range stacks {
			if stack := functionsAt(addresses); !stack.isOfLibrary() {
				t.Errorf("HTTP/%d: %v", version, stack)
			}
		}
	}
}
