// The calls of a client at the JSON gateway, over HTTP/1.1.

package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync/atomic"
)

// Most bytes of an answer that an error quotes.
const quotedBytes = 200

// Clients of the gateway choose the IDs of their leases.
var lastLease atomic.Int64

type object = map[string]any

type gatewayClient struct {
	ctx  context.Context
	url  string
	http *http.Client
}

func dialGateway(ctx context.Context, address string, l *link) gatewayClient {
	dial := func(ctx context.Context, _, address string) (net.Conn, error) { return l.dial(ctx, address) }
	return gatewayClient{ctx, "http://" + address + "/v3/", &http.Client{Transport: &http.Transport{DialContext: dial}}}
}

func (c gatewayClient) put(key string, bytes int) error {
	return c.call("kv/put", object{"key": []byte(key), "value": []byte(filler[:bytes])})
}

func (c gatewayClient) get(key string) error {
	return c.call("kv/range", object{"key": []byte(key)})
}

func (c gatewayClient) list() error {
	return c.call("kv/range", object{"key": []byte(listPrefix), "range_end": []byte(listEnd)})
}

func (c gatewayClient) renew() error {
	id := lastLease.Add(1)
	if err := c.call("lease/grant", object{"ID": id, "TTL": leaseSeconds}); err != nil {
		return err
	}
	body, err := c.post("lease/keepalive", object{"ID": id})
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = result(bufio.NewReader(body))
	return err
}

func (c gatewayClient) watch(key string) (events, error) {
	return c.stream(key)
}

func (c gatewayClient) stream(key string) (events, error) {
	body, err := c.post("watch", object{"create_request": object{"key": []byte(key)}})
	if err != nil {
		return nil, err
	}
	lines := bufio.NewReader(body)
	next := func() (int, error) {
		line, err := result(lines)
		// Keys and values are in base64, so they contain no quotes.
		return bytes.Count(line, []byte(`"kv"`)), err
	}
	_, err = next()
	return next, err
}

func (c gatewayClient) call(path string, request object) error {
	body, err := c.post(path, request)
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = io.Copy(io.Discard, body)
	return err
}

// post returns the body of a response with status 200.
func (c gatewayClient) post(path string, request object) (io.ReadCloser, error) {
	text, err := json.Marshal(request)
	check(err)
	post, err := http.NewRequestWithContext(c.ctx, http.MethodPost, c.url+path, bytes.NewReader(text))
	check(err)
	response, err := c.http.Do(post)
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK {
		defer response.Body.Close()
		why, _ := io.ReadAll(io.LimitReader(response.Body, quotedBytes))
		return nil, fmt.Errorf("%s: %s", response.Status, bytes.TrimSpace(why))
	}
	return response.Body, nil
}

// result reads one message of a stream. The gateway reports the errors of a stream in such a message.
func result(lines *bufio.Reader) ([]byte, error) {
	line, err := lines.ReadBytes('\n')
	if err == nil && (!bytes.HasPrefix(line, []byte(`{"result"`)) || bytes.Contains(line, []byte(`"canceled"`))) {
		err = fmt.Errorf("%.*s", quotedBytes, bytes.TrimSpace(line))
	}
	return line, err
}
