# Reads source files annotated with execution counts, and prints the line coverage of each crate.
# Test code is excluded.
/^[^ ].*\.rs$/ {
    path = $0
    if (index(path, root) == 1) path = substr(path, length(root) + 1)
    crate = ""
    if (path !~ /(^|\/)(generated|tests|benches)\// && path !~ /(^|\/)tests\.rs$/) {
        if (match(path, /^((apps|crates|tools)\/[a-z]+|jepsen)\/src\//)) crate = substr(path, 1, RLENGTH - 5)
        else if (match(path, /^src\/[a-z_]+(\.rs|\/)/)) crate = substr(path, 1, RLENGTH)
        sub(/\/$/, "", crate)
    }
    in_tests = 0
    next
}
crate == "" { next }
{
    split($0, column, "|")
    text = substr($0, length(column[1]) + length(column[2]) + 3)
    # An inline test module is assumed to extend to the end of its file.
    if (previous == "#[cfg(test)]" && text ~ /^mod [a-z_]+ \{/) in_tests = 1
    previous = text
    if (in_tests || column[2] !~ /[0-9]/) next
    lines[crate]++
    if (column[2] + 0 > 0) covered[crate]++
}
END {
    for (crate in lines) {
        printf "%-24s %6d of %6d lines  %5.1f %%\n", crate, covered[crate], lines[crate], 100 * covered[crate] / lines[crate]
        all_lines += lines[crate]
        all_covered += covered[crate]
    }
    printf "%-24s %6d of %6d lines  %5.1f %%\n", "~ all", all_covered, all_lines, 100 * all_covered / all_lines
}
