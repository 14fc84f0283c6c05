// Codecs with the same wire format as recipes.py and recipes.ts.

package main

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"regexp"
	"strings"

	"example.com/boomerang"
	"github.com/aws/aws-sdk-go-v2/service/s3"
)

// A job's 1,000 steps fit into its 8 MiB at this size.
const inlineBytesMax = 4096

var digestPattern = regexp.MustCompile(`^[0-9a-f]{64}$`)

// unwrap returns the text of {field: text}, and false for any other value.
func unwrap(value json.RawMessage, field string) (string, bool) {
	var fields map[string]*string
	if json.Unmarshal(value, &fields) != nil || len(fields) != 1 || fields[field] == nil {
		return "", false
	}
	return *fields[field], true
}

// ObjectStore replaces a large value with {"$s3": SHA-256}.
type ObjectStore struct {
	S3     *s3.Client
	Bucket string
}

func (o ObjectStore) Encode(ctx context.Context, value json.RawMessage) (json.RawMessage, error) {
	// A value that looks like a reference is stored too, so that it is not taken for one.
	if len(value) <= inlineBytesMax {
		if _, ok := unwrap(value, "$s3"); !ok {
			return value, nil
		}
	}
	digest := fmt.Sprintf("%x", sha256.Sum256(value))
	key := "boomerang/" + digest
	// Writing an existing object again postpones its expiry.
	input := &s3.PutObjectInput{Bucket: &o.Bucket, Key: &key, Body: bytes.NewReader(value)}
	if _, err := o.S3.PutObject(ctx, input); err != nil {
		return nil, err
	}
	return json.Marshal(map[string]string{"$s3": digest})
}

func (o ObjectStore) Decode(ctx context.Context, value json.RawMessage) (json.RawMessage, error) {
	digest, _ := unwrap(value, "$s3")
	// Any producer can write a reference, so it must not be able to name other objects.
	if !digestPattern.MatchString(digest) {
		return value, nil
	}
	key := "boomerang/" + digest
	object, err := o.S3.GetObject(ctx, &s3.GetObjectInput{Bucket: &o.Bucket, Key: &key})
	if err != nil {
		return nil, err
	}
	defer object.Body.Close()
	data, err := io.ReadAll(object.Body)
	if err == nil && fmt.Sprintf("%x", sha256.Sum256(data)) != digest {
		return nil, fmt.Errorf("object %s does not match its hash", digest)
	}
	return data, err
}

// Encryption replaces every value with {"$aes": "KEY_ID:BASE64"}. Each key is 32 random bytes.
type Encryption struct {
	Keys    map[string][32]byte
	Current string
}

func mac(key, data []byte) []byte {
	hash := hmac.New(sha256.New, key)
	hash.Write(data)
	return hash.Sum(nil)
}

func (e Encryption) derive(keyID string) (gcm cipher.AEAD, nonceKey []byte, err error) {
	key, ok := e.Keys[keyID]
	if !ok {
		return nil, nil, fmt.Errorf("unknown encryption key %q", keyID)
	}
	block, err := aes.NewCipher(mac(key[:], []byte("encrypt")))
	if err != nil {
		return nil, nil, err
	}
	gcm, err = cipher.NewGCM(block)
	return gcm, mac(key[:], []byte("nonce")), err
}

func (e Encryption) Encode(_ context.Context, value json.RawMessage) (json.RawMessage, error) {
	gcm, nonceKey, err := e.derive(e.Current)
	if err != nil {
		return nil, err
	}
	// Equal values get equal nonces, so a repeated request matches the stored one.
	nonce := mac(nonceKey, value)[:12]
	text := base64.StdEncoding.EncodeToString(gcm.Seal(bytes.Clone(nonce), nonce, value, nil))
	return json.Marshal(map[string]string{"$aes": e.Current + ":" + text})
}

func (e Encryption) Decode(_ context.Context, value json.RawMessage) (json.RawMessage, error) {
	text, _ := unwrap(value, "$aes")
	colon := strings.LastIndex(text, ":")
	if colon < 0 {
		return value, nil
	}
	gcm, _, err := e.derive(text[:colon])
	if err != nil {
		return nil, err
	}
	data, err := base64.StdEncoding.DecodeString(text[colon+1:])
	if err != nil || len(data) < 12 {
		return nil, fmt.Errorf("malformed value for encryption key %q", text[:colon])
	}
	return gcm.Open(nil, data[:12], data[12:], nil)
}

// Chain encodes with First and then Second. Put encryption first, so that it covers objects.
type Chain struct{ First, Second boomerang.Codec }

func (c Chain) Encode(ctx context.Context, value json.RawMessage) (json.RawMessage, error) {
	value, err := c.First.Encode(ctx, value)
	if err != nil {
		return nil, err
	}
	return c.Second.Encode(ctx, value)
}

func (c Chain) Decode(ctx context.Context, value json.RawMessage) (json.RawMessage, error) {
	value, err := c.Second.Decode(ctx, value)
	if err != nil {
		return nil, err
	}
	return c.First.Decode(ctx, value)
}
