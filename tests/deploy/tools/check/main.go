// check validates Kubernetes manifests and compose files.
//
//	check manifests < manifests.yaml     decode every document strictly into the types of the Kubernetes API
//	check compose FILE [PROFILE...]      load the file as `docker compose config` does, and print the project as JSON
//
// The exit code is 0 if the input is valid. Otherwise it is 1, and standard error contains one line for each
// error.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/compose-spec/compose-go/v2/cli"
	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
	appsv1 "k8s.io/api/apps/v1"
	autoscalingv2 "k8s.io/api/autoscaling/v2"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	policyv1 "k8s.io/api/policy/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/util/yaml"
)

func main() {
	var problems []string
	switch {
	case len(os.Args) == 2 && os.Args[1] == "manifests":
		problems = manifests(os.Stdin)
	case len(os.Args) >= 3 && os.Args[1] == "compose":
		problems = compose(os.Args[2], os.Args[3:])
	default:
		problems = []string{"usage: check manifests | check compose FILE [PROFILE...]"}
	}
	if len(problems) > 0 {
		fmt.Fprintln(os.Stderr, strings.Join(problems, "\n"))
		os.Exit(1)
	}
}

// manifests decodes every document into its Go type. It returns an error for unknown and repeated fields,
// unknown kinds and values of the wrong type.
func manifests(input io.Reader) []string {
	scheme := runtime.NewScheme()
	for _, add := range []func(*runtime.Scheme) error{
		appsv1.AddToScheme, batchv1.AddToScheme, corev1.AddToScheme, networkingv1.AddToScheme, policyv1.AddToScheme,
		rbacv1.AddToScheme, autoscalingv2.AddToScheme, monitoring.AddToScheme,
	} {
		if err := add(scheme); err != nil {
			return []string{err.Error()}
		}
	}
	decoder := serializer.NewCodecFactory(scheme, serializer.EnableStrict).UniversalDeserializer()
	reader := yaml.NewYAMLReader(bufio.NewReader(input))
	var problems []string
	for number := 1; ; number++ {
		document, err := reader.Read()
		if errors.Is(err, io.EOF) {
			return problems
		}
		if err != nil {
			return append(problems, fmt.Sprintf("document %d: %v", number, err))
		}
		if isEmpty(document) {
			continue
		}
		if _, kind, err := decoder.Decode(document, nil, nil); err != nil {
			problems = append(problems, fmt.Sprintf("document %d (%v): %v", number, kind, err))
		}
	}
}

func isEmpty(document []byte) bool {
	for _, line := range bytes.Split(document, []byte("\n")) {
		line = bytes.TrimSpace(line)
		if len(line) > 0 && line[0] != '#' && !bytes.Equal(line, []byte("---")) {
			return false
		}
	}
	return true
}

func compose(file string, profiles []string) []string {
	options, err := cli.NewProjectOptions(
		[]string{
			file,
		},
		cli.WithOsEnv,
		cli.WithEnvFiles(),
		cli.WithDotEnv,
		cli.WithInterpolation(true),
		cli.WithConsistency(true),
		cli.WithDefaultProfiles(profiles...),
	)
	if err != nil {
		return []string{err.Error()}
	}
	project, err := options.LoadProject(context.Background())
	if err != nil {
		return []string{err.Error()}
	}
	printed, err := json.MarshalIndent(project, "", "  ")
	if err != nil {
		return []string{err.Error()}
	}
	fmt.Println(string(printed))
	return nil
}
