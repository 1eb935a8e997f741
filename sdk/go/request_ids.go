package mq9

import "maps"

// commandsWithID are the changes whose repetition a broker recognises by mq9-request-id
// (docs/design/replies.md).
var commandsWithID = map[string]bool{
	"AGENT.EXCLUDE":    true,
	"AGENT.REGISTER":   true,
	"AGENT.REPORT":     true,
	"AGENT.UNREGISTER": true,
	"GROUP.REMOVE":     true,
	"MAILBOX.CREATE":   true,
	"MAILBOX.DELETE":   true,
	"MAILBOX.PAUSE":    true,
	"MAILBOX.PURGE":    true,
	"MAILBOX.REMOVE":   true,
	"MAILBOX.RESUME":   true,
	"MAILBOX.UPDATE":   true,
	"MSG.CANCEL":       true,
	"MSG.DELETE":       true,
	"MSG.MOVE":         true,
	"SCHEDULE.PAUSE":   true,
	"SCHEDULE.REMOVE":  true,
	"SCHEDULE.RUN":     true,
	"SCHEDULE.SET":     true,
	"TASK.ANSWER":      true,
	"TASK.BULK":        true,
	"TASK.CANCEL":      true,
	"TASK.CORRECT":     true,
	"TASK.DECIDE":      true,
	"TASK.DELETE":      true,
	"TASK.MOVE":        true,
	"TASK.RESUME":      true,
	"TASK.RETRY":       true,
	"TASK.SIGNAL":      true,
	"TASKGROUP.CANCEL": true,
	"TASKGROUP.CREATE": true,
	"WEBHOOK.REMOVE":   true,
	"WEBHOOK.SET":      true,
}

// withRequestID returns the headers for all attempts of one call. The id gives access to the
// reply, so it is random.
func withRequestID(command string, headers map[string]string) map[string]string {
	if !commandsWithID[command] {
		return headers
	}
	all := map[string]string{"mq9-request-id": randomHex(16)}
	maps.Copy(all, headers)
	return all
}
