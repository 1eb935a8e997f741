package mq9

// Credentials from the environment. They go only to the servers that the environment names, or to the default one.

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"net/url"
	"os"
	"slices"
	"strings"
)

var defaultPorts = map[string]string{"nats": "4222", "tls": "4222", "ws": "80", "wss": "443"}

// addEnvironment adds what the program has not set.
func (o *ConnectOptions) addEnvironment(servers string) (err error) {
	if !containsServers(cmp.Or(os.Getenv("MQ9_URL"), os.Getenv("NATS_URL"), defaultURL), servers) {
		return nil
	}
	o.Tenant = cmp.Or(o.Tenant, os.Getenv("MQ9_TENANT"))
	hasCertificate := o.TLS != nil &&
		(len(o.TLS.Certificates) > 0 || o.TLS.GetClientCertificate != nil)
	certificate := ""
	if cmp.Or(o.Token, o.User, o.Password, o.Credentials) == "" && !hasCertificate &&
		!strings.Contains(servers, "@") {
		o.Token, o.User, o.Password = os.Getenv(
			"MQ9_TOKEN",
		), os.Getenv(
			"MQ9_USER",
		), os.Getenv(
			"MQ9_PASSWORD",
		)
		o.Credentials, certificate = os.Getenv("MQ9_CREDS"), os.Getenv("MQ9_TLS_CERT")
		if o.Credentials == "" && containsServers(cmp.Or(os.Getenv("NATS_URL"), servers), servers) {
			o.Credentials = os.Getenv("NATS_CREDS")
		}
	}
	if authority := os.Getenv(
		"MQ9_TLS_CA",
	); o.TLS == nil &&
		(authority != "" || certificate != "") {
		o.TLS, err = readTLS(authority, certificate, cmp.Or(os.Getenv("MQ9_TLS_KEY"), certificate))
	}
	return err
}

func readTLS(authority, certificate, key string) (*tls.Config, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if authority != "" {
		text, err := readText(authority)
		if err != nil {
			return nil, err
		}
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM([]byte(text)) {
			return nil, invalidRequest("%s contains no certificate", authority)
		}
	}
	if certificate != "" {
		pair, err := tls.LoadX509KeyPair(certificate, key)
		if err != nil {
			return nil, invalidRequest("cannot read MQ9_TLS_CERT and MQ9_TLS_KEY: %v", err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

func containsServers(meant, servers string) bool {
	return !slices.ContainsFunc(
		endpoints(servers),
		func(each string) bool { return !slices.Contains(endpoints(meant), each) },
	)
}

// endpoints returns the scheme, host and port of each server.
func endpoints(servers string) []string {
	urls, _ := serverList(servers) // an invalid list names no server
	for index, each := range urls {
		parsed, _ := url.Parse(each) // serverList has checked it
		host := strings.ToLower(parsed.Hostname())
		if host == "localhost" {
			host = "127.0.0.1"
		}
		urls[index] = parsed.Scheme + " " + host + " " + cmp.Or(
			parsed.Port(),
			defaultPorts[parsed.Scheme],
		)
	}
	return urls
}
