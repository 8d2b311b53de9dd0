# The wrapper of cp, mv, ln and rsync. It becomes the real tool, by way of ../copying/main.py if the
# call may meet a mount or leave a copy. Most calls do neither, so builtins decide that. In a user
# namespace rsync always takes that way, which resolves the links of root.
# full_paths.py sets the variables "real" and "here" for a wrapper that is mounted over the tool.
set +o posix +eux
# Patterns are faster in the C locale. The tool does not get a variable that it did not have.
[[ ${LC_ALL+set} ]] || LC_ALL=C
swarmcache_tool=${0##*/} swarmcache_name=$0

# The job's directory of links, where system/job_mounts.py has its records.
swarmcache_records=
for swarmcache_each in {/var/tmp,/tmp,/dev/shm}/"${_SWARMCACHE_MOUNTS-}".paths; do
    [[ -O $swarmcache_each && -L $swarmcache_each/.swarmcache-namespace ]] &&
        swarmcache_records=$swarmcache_each && break
done

if [[ ! ${swarmcache_real-} ]]; then
    swarmcache_here=${0%/*/*} swarmcache_name=$swarmcache_tool
    swarmcache_rest=:$PATH:
    swarmcache_rest=${swarmcache_rest##*:"${0%/*}":}
    swarmcache_rest=${swarmcache_rest#:}
    # A script may have stored the wrapper's path, and then changed PATH.
    swarmcache_real=/bin/$swarmcache_tool
    while [[ $swarmcache_rest ]]; do
        swarmcache_each=${swarmcache_rest%%:*} swarmcache_rest=${swarmcache_rest#*:}
        swarmcache_each=${swarmcache_each:-.}/$swarmcache_tool
        [[ -f $swarmcache_each && -x $swarmcache_each && ! $swarmcache_each -ef $0 ]] &&
            swarmcache_real=$swarmcache_each && break
    done
    swarmcache_each=$swarmcache_records/.swarmcache-tools/$swarmcache_tool
    [[ $swarmcache_real -ef $swarmcache_each.wrapper ]] && swarmcache_real=$swarmcache_each
fi

# Succeeds if there is a mount below the directory $1, or below its entry $2. Many operands with one
# parent cost one subshell.
swarmcache_has_mounts() {
    if [[ $1 != "${swarmcache_resolved-}" ]]; then
        swarmcache_resolved=$1
        swarmcache_real_path=$(CDPATH= cd -P -- "$1" 2>/dev/null && echo "$PWD")
    fi
    [[ $swarmcache_real_path && -d $swarmcache_records/.swarmcache-above$swarmcache_real_path/${2-} ]]
}

# Succeeds if a directory is in a cache, which has the daemon's directory beside the user's.
swarmcache_is_cached() (
    CDPATH= cd -P -- "$1" 2>/dev/null || exit
    swarmcache_each=$PWD
    until [[ -k $swarmcache_each && -d ${swarmcache_each%/*}/.swarmcache ]]; do
        swarmcache_each=${swarmcache_each%/*}
        [[ $swarmcache_each ]] || exit
    done
)

swarmcache_set_parent() {
    swarmcache_parent=.
    [[ $1 != */* ]] || swarmcache_parent=${1%/*}/
}

# Succeeds if a write to a path may meet a mount, which is read-only. With $2, also if the write may
# cost a file beside the mounts its group.
swarmcache_may_be_covered() {
    swarmcache_set_parent "$1"
    if [[ ! -e $1 ]]; then
        [[ ! -w $swarmcache_parent ]]
    elif [[ ! -w $1 ]]; then
        return 0
    elif [[ ! -d $1 ]]; then
        [[ ! -w $swarmcache_parent ]] ||
            { [[ ${2-} && ! -G $1 ]] && swarmcache_has_mounts "$swarmcache_parent"; }
    elif [[ -L $1 || ${1##*/} == .. ]]; then
        swarmcache_has_mounts "$1"
    else
        swarmcache_has_mounts "$swarmcache_parent" "${1##*/}"
    fi
}

# For cp, mv and ln. An option that takes a value or changes the destination is left to Python.
swarmcache_coreutils_may_meet_mount() {
    local word target= operands=() names_target= has_options=yes renames= links= sets_group=
    local keeps_parents=
    [[ $swarmcache_tool == cp ]] || renames=yes
    for word; do
        if [[ $names_target ]]; then
            target=$word names_target=
        elif [[ $has_options && $word == -?* ]]; then
            case $word in
                --) has_options= ;;
                --t*=*) target=${word#*=} ;;
                --t*) names_target=yes ;;
                --sy*) return 1 ;;
                --l*) links=yes ;;
                --a* | --b* | --pr* | --rem*) sets_group=yes ;;
                --pa*) keeps_parents=yes ;;
                --no-t*) return 0 ;;
                --*=*) ;;
                --no-p* | --s[up]*) return 0 ;;
                --*) ;;
                -*S* | -*t?*) return 0 ;;
                -*s*) return 1 ;;
                -*)
                    [[ $word != *l* ]] || links=yes
                    [[ $word != *[abp]* ]] || sets_group=yes
                    [[ $word != *t ]] || names_target=yes
                    [[ $word != *T* ]] || operands+=(.)
                    ;;
            esac
        else
            operands+=("$word")
        fi
    done
    if [[ ! $target ]]; then
        ((${#operands[@]} > 1)) || return
        target=${operands[-1]}
        unset 'operands[-1]'
    fi

    # A source that is mounted cannot get another name.
    for word in ${renames:+"${operands[@]}"}; do
        [[ -e $word && ! -w $word ]] && return
    done
    for word in ${links:+"${operands[@]}"}; do
        swarmcache_may_be_covered "$word" && return
    done
    # Within a directory, mv gives the result the group that any new file has there.
    if [[ $swarmcache_tool == mv ]]; then
        swarmcache_set_parent "$target"
        word=$swarmcache_parent
        swarmcache_set_parent "${operands[0]-}"
        [[ ! -d $target && $word -ef $swarmcache_parent ]] || sets_group=yes
    fi

    [[ -d $target ]] || {
        swarmcache_may_be_covered "$target" $sets_group
        return
    }
    for word in "${operands[@]}"; do
        while [[ $word == ?*/ ]]; do word=${word%/}; done
        [[ $keeps_parents ]] || word=${word##*/}
        swarmcache_may_be_covered "$target/$word" $sets_group && return
    done
    return 1
}

# For rsync, of whose words any may be an operand. The first cannot be the destination.
swarmcache_rsync_needs_dry_run() {
    local word examined= is_later=
    for word; do
        [[ $word == -* ]] && continue
        [[ $word != / ]] || word=/.
        if [[ $swarmcache_records ]]; then
            [[ $is_later ]] && swarmcache_may_be_covered "${word%/}" yes && return
            # rsync -a cannot pass on a group that the namespace lacks.
            [[ -e $word && ! -G $word && ${GROUPS[1]-} ]] &&
                swarmcache_may_be_covered "${word%/}" && return
        fi
        is_later=yes

        swarmcache_set_parent "$word"
        [[ ! -d $word ]] || swarmcache_parent=$word
        [[ $swarmcache_parent != "$examined" ]] && swarmcache_is_cached "$swarmcache_parent" && return
        examined=$swarmcache_parent
    done
    return 1
}

swarmcache_work=
if [[ $swarmcache_tool != rsync ]]; then
    [[ $swarmcache_records ]] && swarmcache_coreutils_may_meet_mount "$@" && swarmcache_work=announce
elif [[ ${_SWARMCACHE_COPIES_BACK-} && ${_SWARMCACHE_DATA-}$swarmcache_records ]] &&
    swarmcache_rsync_needs_dry_run "$@"; then
    swarmcache_work=announce
elif [[ $swarmcache_records && $EUID != 0 ]]; then
    swarmcache_work=resolve
fi
[[ $swarmcache_work && -x ${_SWARMCACHE_PYTHON-} ]] &&
    exec "$swarmcache_here/swarmcache-task" "LD_LIBRARY_PATH=${_SWARMCACHE_LIBRARY_PATH-}" \
        "$_SWARMCACHE_PYTHON" copy $swarmcache_work "$swarmcache_real" "$swarmcache_name" "$@"
exec -a "$swarmcache_name" "$swarmcache_real" "$@"
