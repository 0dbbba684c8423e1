#!/bin/sh
# Runs one test for nextest. If UNIBODY_TIMES names a file, the test's wall, user and system time are appended to it.
# After the time in UNIBODY_LAST_START the test does not begin, and xtask reports its suite as left.
if [ -n "$UNIBODY_LAST_START" ] && [ "$(date +%s)" -gt "$UNIBODY_LAST_START" ]; then exec echo "LEFT for lack of time"; fi
if [ -z "$UNIBODY_TIMES" ] || [ ! -x /usr/bin/time ]; then exec "$@"; fi
exec /usr/bin/time --quiet --append --output "$UNIBODY_TIMES" --format "%e %U %S $NEXTEST_BINARY_ID $NEXTEST_TEST_NAME" "$@"
