# Functions with which scripts keep the budget of their stage. tests/budget.py does the same for pytest.
#
# .ci/run sets CI_NIGHT to the number of the day, and CI_DEADLINE to the time at which the stage should end. Without a
# deadline, as with CI_WHOLE=1 or in a script that you start yourself, nothing is left out.

: "${CI_NIGHT:=$(($(date +%s) / 86400))}"

# in_turn WORD...: prints the word whose turn it is tonight, or all of them without a deadline.
in_turn() {
    if [ -n "${CI_DEADLINE:-}" ]; then echo "${@:1 + CI_NIGHT % $#:1}"; else echo "$@"; fi
}

# amount SHORT WHOLE: prints the first with a deadline, and the second without.
amount() {
    if [ -n "${CI_DEADLINE:-}" ]; then echo "$1"; else echo "$2"; fi
}

# has_time SECONDS: succeeds unless the deadline is nearer than that.
has_time() {
    [ -z "${CI_DEADLINE:-}" ] || [ $(($(date +%s) + $1)) -lt "$CI_DEADLINE" ]
}
