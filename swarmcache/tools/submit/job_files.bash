# The prelude of a job script's dry run. After it, bash can start only read-only programs, and can
# neither write files nor signal processes. job_files.py describes the design.

exec 199>/dev/null
readonly __record_fd=$SWARMCACHE_RECORD_FD __cds_done=$SWARMCACHE_CDS_DONE
readonly __options_with_value=" $SWARMCACHE_OPTIONS_WITH_VALUE " __mounts_max=$SWARMCACHE_MOUNTS_MAX
PATH=$SWARMCACHE_TOOLS PWD=$SWARMCACHE_CWD FUNCNEST=64 __cds=0 __stack=()
hash -r
ulimit -c 0 -t 20 -v 2097152

# --- commands that request files ---

__want() {
  local path=$1
  [[ $path == /* ]] || path=$PWD/$path
  printf 'file\0%s\0' "$path" >&"$__record_fd"
  printf '%s\n' "$path"
}

swarmcache() {
  case ${1-} in
    cf) shift; cf "$@"; return ;;
    get | env) shift ;;
    run | start) shift; __run "$@"; return ;;
    *) return 0 ;;
  esac
  while (($#)); do
    case $1 in
      --) shift; break ;;
      --timeout | --socket | --config | --max-stale | --writable | --extract-limit) shift ;; # and its value
      -*) ;;
      *) __want "$1" ;;
    esac
    shift
  done
  while (($#)); do
    __want "$1"
    shift
  done
}

# Records the options of "run" that have a value, and follows the command that it would start.
# The script may have made any plain name read-only.
__run() {
  local __word __option= __previous= __awaits_value= __has_separator= __taken=0 __further=0
  local __recorded=()
  for __word; do [[ $__word == -- ]] && __has_separator=1 && break; done

  for __word; do
    # A pattern may give a million mounts, which would crowd out the later records.
    if ((__further >= __mounts_max - 1)) && [[ $__option == --mount && $__word != -* ]]; then
      ((++__taken))
      continue
    fi

    # A value may be missing, because a command that sets its variable has not run.
    if [[ $__awaits_value && $__word != --* ]]; then
      __recorded+=("$__option=$__word")
      __awaits_value=
    elif [[ $__word == -- ]]; then
      break
    elif [[ $__word == -* ]]; then
      __option=${__word%%=*} __awaits_value= __further=0
      [[ $__word == *=* ]] && __recorded+=("$__word")
      [[ $__options_with_value == *" $__word "* ]] && __awaits_value=1
    elif [[ $__has_separator ]] && __is_further_path; then
      __recorded+=("$__option=$__word")
      ((++__further))
    else
      break
    fi
    __previous=$__word
    ((++__taken))
  done

  printf '%s\0' run "$PWD" "${#__recorded[@]}" "${__recorded[@]}" >&"$__record_fd"
  shift "$__taken"
  command_not_found_handle "$@"
}

# For __run: whether its word is one more path, as in "--mount A B --", and not the job's program.
__is_further_path() {
  case $__option in
    --mount | --prefetch | --exclude | --writable) ;;
    *) return 1 ;;
  esac
  [[ $__word == *.* && $__previous == *".${__word##*.}" ]] && return 0

  local __path=$__word
  [[ $__path == /* ]] || __path=$PWD/$__path
  ((__further == 0)) && [[ -f $__path && -x $__path ]] && return 1
  [[ $__word == *[/*]* || -e $__path ]]
}

# Options may appear anywhere; only the first name is used.
cf() {
  local get=1 name=
  while (($#)); do
    case $1 in
      -cp | --copy | -l | --locate | -ll | --locate-limit) return 0 ;;
      -d | --destination) get= ;;
      -m | --maxloc | --config) shift ;;
      --) shift; name=${name:-${1-}}; break ;;
      -*) ;;
      *) name=${name:-$1} ;;
    esac
    shift
  done
  [[ $name ]] || return 0
  if [[ $get ]]; then __want "$name"; else printf '%s\n' "$name"; fi
}

# Any other command does nothing and succeeds, but wrappers ("srun ... swarmcache get F") are followed.
command_not_found_handle() {
  while (($#)); do
    case ${1##*/} in
      swarmcache | cf) "${1##*/}" "${@:2}"; return 0 ;;
    esac
    shift
  done
  return 0
}

# --- side-effect-free replacements ---

# A restricted bash cannot change directory, so the dry run restarts in the new one. A cd in a
# subshell, as in $(cd "$(dirname "$0")" && pwd), only updates PWD.
cd() {
  local to
  while [[ ${1-} == -[LPe@]* || ${1-} == -- ]]; do shift; done
  to=${1-$HOME}
  [[ $to == - ]] && to=${OLDPWD-}
  [[ $to == /* ]] || to=$PWD/$to
  [[ -d $to ]] || return 1
  if ((BASH_SUBSHELL == 0)) && ((++__cds > __cds_done)) && [[ ! $to -ef . ]]; then
    printf 'cd\0%s\0%s\0' "$to" "$__cds" >&"$__record_fd"
    exit
  fi
  OLDPWD=$PWD PWD=$to
}
pwd() { printf '%s\n' "$PWD"; }
pushd() { __stack+=("$PWD"); cd "$1"; }
popd() { cd "${__stack[-1]}" && unset '__stack[-1]'; }

source() { eval "$(cat -- "$1")"; }
.() { source "$@"; }

# sed can write with -i (also spelled --i...), rejected here, and with w, which --sandbox rejects.
sed() {
  local word
  for word; do case $word in --i* | -[!-]*i* | -i*) return 0 ;; esac; done
  swarmcache-sed --sandbox "$@"
}
# gawk's --sandbox restricts the program, but its options and GAWK_PERSIST_FILE can still write.
awk() {
  local word
  [[ ${GAWK_PERSIST_FILE-} ]] && return 0
  for word; do case $word in -[Fvfe]* | - | -- | [!-]* | "") ;; *) return 0 ;; esac; done
  swarmcache-awk --sandbox "$@"
}
sort() {
  local word
  for word; do case $word in --* | -[!-]*[oTS]* | -[oTS]*) return 0 ;; esac; done
  swarmcache-sort "$@"
}

readonly -f __want __run __is_further_path swarmcache cf command_not_found_handle
readonly -f cd pwd pushd popd source . sed awk sort
for __name in $(compgen -b); do
  case $__name in
    : | \[ | break | continue | declare | echo | eval | exit | export | false | getopts | let | local) ;;
    mapfile | printf | read | readarray | readonly | return | set | shift | shopt | test | true) ;;
    type | typeset | unset | wait | enable) ;;
    *) enable -n "$__name" ;;
  esac
done
enable -n enable
set -r
eval "$(cat "$SWARMCACHE_TOOLS/job")"
