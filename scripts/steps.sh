# The steps of `.ci/run` and `scripts/check`, which source this file. Steps can run at the same
# time, and a failed one stops no other, so that one failure does not hide another.
logs=$(mktemp -d)
trap 'rm -r "$logs"' EXIT

# step NAME COMMAND...: run the command, and record its output, result and time.
step() {
    local name=$1 start=$SECONDS result=passed
    shift
    "$@" 2>&1 | tee "$logs/$name.log" || result=FAILED
    echo "$result: $name, from $start s to $SECONDS s" >>"$logs/results"
}

# summarize NAME: print the failures, skips and times of all steps, and the time of the whole. Fails if a step has failed.
summarize() {
    echo
    grep --text --no-filename -E \
        '^(FAILED|ERROR|SKIPPED|UNLISTED SKIP|REPEAT) |^=+ .* in [0-9.]+s' "$logs"/*.log
    # Unlike pytest, these checks print no summary, and a CI service may keep only the end.
    if grep --quiet '^FAILED: source' "$logs/results"; then
        grep --text -E ': error: |^not ok |^make.*\*\*\*' "$logs/source.log"
    fi
    cat "$logs/results"
    echo "$1: $SECONDS s"
    ! grep --quiet ^FAILED "$logs/results"
}
