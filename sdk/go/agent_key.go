package mq9

import (
	"crypto/rand"
	"encoding/base64"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// The agent key: programs with the same key run the same agents, and nobody else reads their mail.

const keyVariable = "MQ9_AGENT_KEY"

// File systems in memory, and the layers of containers: their files end with the machine or the container.
var temporaryKinds = []string{"aufs", "fuse-overlayfs", "overlay", "ramfs", "tmpfs"}

var warnWithoutKey sync.Once // one warning is enough for a program

// ownKey returns the key in the environment, or in the file, which it creates. Without a file that outlives the program, the key
// is empty. A file that exists and cannot be read is an error.
func ownKey(logger *slog.Logger) (string, error) {
	if key := strings.TrimSpace(os.Getenv(keyVariable)); key != "" {
		return key, nil
	}
	key, err := fileKey()
	if errors.Is(err, ErrRequest) {
		return "", err
	}
	if err != nil {
		warnWithoutKey.Do(func() {
			logger.Warn(
				"mq9: the mailboxes of new agents have no owner, so every client can read them, because there is no agent "+
					"key. Set "+keyVariable+" to the same secret text for all programs that run these agents",
				"reason",
				err,
			)
		})
	}
	return key, nil
}

// knownKey returns the key, or "" if there is none. It creates no file.
func knownKey() string {
	if key := strings.TrimSpace(os.Getenv(keyVariable)); key != "" {
		return key
	}
	file, err := keyFile()
	if err != nil {
		return ""
	}
	key, _ := readKey(file)
	return key
}

func keyFile() (string, error) {
	folder := os.Getenv("XDG_CONFIG_HOME")
	if folder == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			return "", err
		}
		folder = filepath.Join(home, ".config")
	}
	return filepath.Join(folder, "mq9", "agent-key"), nil
}

// fileKey returns the key in the file that all programs of a user share.
func fileKey() (string, error) {
	file, err := keyFile()
	if err != nil {
		return "", err
	}
	key, err := readKey(file)
	if key != "" || err != nil {
		return key, err
	}
	if isTemporary(filepath.Dir(file)) {
		return "", errors.New(filepath.Dir(file) + " does not outlive this container or machine")
	}
	if err := createKey(file); err != nil {
		return "", err
	}
	return readKey(file)
}

func readKey(file string) (string, error) {
	data, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	if err != nil {
		return "", invalidRequest("cannot read %s: %v", file, err)
	}
	text := decodeText(data)
	if strings.ContainsRune(text, utf8.RuneError) || strings.Contains(text, "\x00") {
		return "", invalidRequest("cannot read %s: save the file as UTF-8", file)
	}
	return strings.TrimSpace(text), nil
}

// decodeText returns the text of a file without its byte-order mark. Editors also write UTF-16.
func decodeText(data []byte) string {
	// Invalid UTF-16 becomes U+FFFD, and never an error.
	text, _, _ := transform.Bytes(unicode.BOMOverride(transform.Nop), data)
	return string(text)
}

// createKey creates the file with a random key, unless another program is faster.
func createKey(file string) error {
	if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
		return err
	}
	draft := file + "." + randomHex(8)
	defer os.Remove(draft)
	stream, err := os.OpenFile(draft, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	secret := make([]byte, 32)
	_, _ = rand.Read(secret) // it never fails
	_, err = stream.WriteString(base64.RawURLEncoding.EncodeToString(secret) + "\n")
	if err := errors.Join(err, stream.Sync(), stream.Close()); err != nil {
		return err
	}
	if err := os.Link(
		draft,
		file,
	); !errors.Is(
		err,
		fs.ErrExist,
	) { // unlike Rename, this fails if the file exists
		return err
	}
	return nil
}

// isTemporary reports whether a folder, which may not exist yet, ends with the container or the machine. Only Linux says so.
func isTemporary(folder string) bool {
	mounts, err := os.ReadFile("/proc/self/mountinfo")
	if err != nil {
		return false
	}
	kinds := map[string]string{}
	for _, mount := range strings.Split(strings.TrimSpace(string(mounts)), "\n") {
		place, source, _ := strings.Cut(mount, " - ")
		kinds[strings.ReplaceAll(strings.Fields(place)[4], `\040`, " ")] = strings.Fields(source)[0]
	}
	folder, _ = filepath.Abs(folder)
	for resolved := ""; ; folder = filepath.Dir(folder) {
		if resolved == "" { // a folder that does not exist is no mount
			if resolved, err = filepath.EvalSymlinks(folder); err != nil {
				resolved = ""
				continue
			}
			folder = resolved
		}
		if kind, isMount := kinds[folder]; isMount || folder == filepath.Dir(folder) {
			return slices.Contains(temporaryKinds, kind)
		}
	}
}
