#!/bin/sh
# Runs one test for nextest. If UNIBODY_TIMES names a file, the test's wall, user and system time are appended to it.
if [ -z "$UNIBODY_TIMES" ] || [ ! -x /usr/bin/time ]; then exec "$@"; fi
exec /usr/bin/time --quiet --append --output "$UNIBODY_TIMES" --format "%e %U %S $NEXTEST_BINARY_ID $NEXTEST_TEST_NAME" "$@"
