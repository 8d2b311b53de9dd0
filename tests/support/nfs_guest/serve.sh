# Runs the scripts that the host names on the second console, each in the background.
. /guest/settings
export PATH=$bin:/usr/local/bin:/usr/sbin:/usr/bin HOME=/root SSL_CERT_FILE=/dev/null
export LC_CTYPE=C.UTF-8  # with LANG, each program would load twelve categories
cd /local
mkfifo -m 666 silent  # see pause in library.sh
exec 3</dev/tty1
stty -echo <&3
: >/guest/ready
# With job control, a background job does not ignore SIGINT and SIGQUIT.
set -m
while read -r -u 3 job; do
  (
    job=/guest/jobs/$job
    bash -ec '. /guest/library.sh; . "$0"' "$job/script" >"$job/stdout" 2>"$job/stderr"
    echo $? >"$job/status"
  ) </dev/null 3<&- &
  disown
done
