package boomerang

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// Installs the SDK as the README says, and runs the README's program and its test.
func TestReadme(t *testing.T) {
	t.Parallel()
	readme, directory := string(must(os.ReadFile("README.md"))), t.TempDir()
	block := func(language, start string) string {
		return regexp.MustCompile("(?s)```" + language + "\n(" + start + ".*?)```").FindStringSubmatch(readme)[1]
	}
	config := `boomerang.Config{URLs: []string{"` + nodeURL + `"}, Client: "admin", Password: "` + testPassword + `"}`
	program := strings.Replace(block("go", "package main"), "boomerang.Config{}", config, 1)
	check(os.WriteFile(filepath.Join(directory, "main.go"), []byte(program), 0o600))
	check(os.Mkdir(filepath.Join(directory, "reminder"), 0o700))
	check(os.WriteFile(filepath.Join(directory, "reminder", "reminder_test.go"), []byte(block("go", "package reminder")), 0o600))
	install := strings.Replace(block("sh", "go mod edit"), "../boomerang/sdk/go", must(os.Getwd()), 1)
	script := exec.CommandContext(t.Context(), "sh", "-ec", "go mod init example\n"+install+"go run .\ngo test -vet=off ./reminder")
	script.Dir, script.Env = directory, append(os.Environ(), "GOPROXY=off")
	if output, err := script.CombinedOutput(); err != nil || !strings.Contains(string(output), block("text", "")) {
		t.Fatalf("%v: %s", err, output)
	}
}
