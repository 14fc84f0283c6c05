package boomerang

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// codeBlocks returns a Markdown file's blocks in one language, concatenated.
func codeBlocks(path, language string) (code string) {
	block := regexp.MustCompile("(?s)```" + language + "\n(.*?)```")
	for _, match := range block.FindAllSubmatch(must(os.ReadFile(path)), -1) {
		code += string(match[1])
	}
	return code
}

// runInModule installs this directory's SDK in a new module as the README says, adds a file and
// runs a command.
func runInModule(t *testing.T, file, code, command string) (string, error) {
	directory := t.TempDir()
	check(os.WriteFile(filepath.Join(directory, file), []byte(code), 0o600))
	setUp := "go mod init example\n" +
		"go mod edit -replace example.com/boomerang=" + must(os.Getwd()) + "\n"
	install := regexp.MustCompile("go get .*\n").FindString(codeBlocks("README.md", "sh"))
	script := exec.CommandContext(t.Context(), "sh", "-ec", setUp+install+command)
	script.Dir = directory
	script.Env = append(os.Environ(), "GOPROXY=off", "BOOMERANG_URL="+nodeURL,
		"BOOMERANG_PASSWORD="+testPassword)
	output, err := script.CombinedOutput()
	return string(output), err
}

func TestReadme(t *testing.T) {
	t.Parallel()
	output, err := runInModule(t, "main.go", codeBlocks("README.md", "go"), "go run .")
	if err != nil || !strings.Contains(output, codeBlocks("README.md", "text")) {
		t.Fatalf("%v: %s", err, output)
	}
}

func TestGuide(t *testing.T) {
	t.Parallel()
	const imports = `package billing
		import ("context"; "errors")
		import ("log/slog"; "os"; "testing"; "time")
		import ("example.com/boomerang"; "example.com/boomerang/boomerangtest")`
	const tests = `
		func TestPaidByHand(t *testing.T) {
			node := boomerangtest.Start(t)
			node.StartApp(app, boomerang.WorkerConfig{})
			job, _ := collect.Enqueue(t.Context(), Invoice{"17", "ada"}, nil)
			err := markPaid(t.Context(), "17")
			if result, _ := boomerangtest.Result(node, job); result != "paid" {
				t.Fatal(result, err)
			}
		}
		func TestCancelled(t *testing.T) {
			node := boomerangtest.Start(t)
			node.StartApp(app, boomerang.WorkerConfig{})
			job, _ := collect.Enqueue(t.Context(), Invoice{"18", "ada"}, nil)
			job.Cancel(t.Context())
			node.Advance(0)
		}`
	guide := codeBlocks("../../docs/guides/go.md", "go")
	// The module in internal/thirdparty tests this function.
	guide = regexp.MustCompile(`(?s)func reportToSentry.*?\n}\n`).ReplaceAllString(guide, "")
	code := strings.Replace(guide, "package billing", imports, 1) + tests
	output, err := runInModule(t, "billing_test.go", code, "go test -v -vet=off .")
	if err != nil || strings.Count(output, "--- PASS") != 3 ||
		strings.Contains(output, "attempt failed") {
		t.Fatalf("%v: %s", err, output)
	}
	contains(t, output, `"msg":"not collected","invoice":"18","state":"cancelled"`)
}

func TestCompilerRejectsWrongTypes(t *testing.T) {
	t.Parallel()
	code := codeBlocks("README.md", "go") + `
		func wrong(ctx context.Context) (int, error) {
			send.Enqueue(ctx, Email{Recipient: "ada"}, nil)
			send.Enqueue(ctx, 17, nil)
			boomerang.Call(ctx, send, "ada", nil)
			paid := boomerang.DefineSignal[float64]("paid")
			paid.Send(ctx, send.Handle("id"), true)
			send.OnFailure(boomerang.Define[int, string](app, "other", nil, nil))
			return send.Handle("id").Result(ctx)
		}`
	output, _ := runInModule(t, "main.go", code, "go build .")
	for _, want := range []string{
		"unknown field Recipient", "cannot use 17", `cannot use "ada"`, "as int value in return",
		"cannot use true", "does not implement boomerang.DefinitionOf[Email]",
	} {
		contains(t, output, want)
	}
}
