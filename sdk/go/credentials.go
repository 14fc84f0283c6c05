package boomerang

import (
	"cmp"
	"context"
	"errors"
	"os"
	"strings"
	"time"
)

// ConfigFromEnv reads BOOMERANG_URL, which may list several addresses separated by commas, and
// BOOMERANG_NAMESPACE. The credentials are BOOMERANG_TOKEN, or else BOOMERANG_PASSWORD and
// BOOMERANG_CLIENT, whose default is admin.
func ConfigFromEnv() Config {
	config := Config{
		URLs:      strings.Fields(strings.ReplaceAll(os.Getenv("BOOMERANG_URL"), ",", " ")),
		Namespace: os.Getenv("BOOMERANG_NAMESPACE"),
		Key:       os.Getenv("BOOMERANG_TOKEN"),
	}
	if config.Key == "" {
		config.Client = os.Getenv("BOOMERANG_CLIENT")
		config.Password = os.Getenv("BOOMERANG_PASSWORD")
	}
	if config.Password != "" {
		config.Client = cmp.Or(config.Client, "admin")
	}
	return config
}

// credential is a result of [Config.Credentials].
type credential struct {
	key     string
	renewAt time.Time
	expires time.Time
}

// credential returns a key other than rejected, which may be nil. One request at a time renews the
// key. The others continue with the old one while it is valid.
func (c *Client) credential(ctx context.Context, rejected *credential) (*credential, error) {
	old := c.cached.Load()
	isValid := old != nil && old != rejected && time.Now().Before(old.expires)
	if isValid && (time.Now().Before(old.renewAt) || len(c.renewing) > 0) {
		return old, nil
	}
	select {
	case c.renewing <- struct{}{}:
		defer func() { <-c.renewing }()
	case <-ctx.Done():
		return nil, credentialsFailed(ctx.Err())
	}
	if latest := c.cached.Load(); latest != old {
		return latest, nil
	}
	key, expires, err := c.config.Credentials(ctx)
	if err == nil && (key == "" || !isValidKey(key)) {
		err = errors.New("the key is empty, or contains spaces or line breaks")
	}
	if err != nil {
		if !isValid {
			return nil, credentialsFailed(err)
		}
		c.config.Logger.Warn("renewal of credentials failed, using the previous key", "error", err)
		key = old.key
		expires = old.expires
	}
	now := time.Now()
	expires = cmp.Or(expires, now.Add(forever))
	renewed := &credential{key, now.Add(expires.Sub(now) / 4 * 3), expires}
	c.cached.Store(renewed)
	return renewed, nil
}

// credentialsFailed returns a transient error, because the request has not been sent.
func credentialsFailed(cause error) *Error {
	return &Error{
		Code:   "unreachable",
		Detail: "Config.Credentials failed: " + cause.Error(),
		cause:  cause,
	}
}

func isValidKey(key string) bool {
	return !strings.ContainsFunc(key, func(r rune) bool { return r <= ' ' })
}
