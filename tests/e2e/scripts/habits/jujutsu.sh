# $sample is the list of tracked files that jj has written for a workspace, in hexadecimal escapes.
workspace() { mkdir -p $1/.jj/working_copy; printf local >$1/.jj/working_copy/type; printf "$sample" >$1/.jj/working_copy/tree_state; }
uses() { echo "volumes = ['$1']" >afield.toml; afield init --approve >/dev/null; job --quiet true; }

# git's index has none of these files.
for name in colocated alone secondary; do
    mkdir $top/$name; cd $top/$name; workspace .
    case $name in
        colocated) git init -q; mkdir .jj/repo ;;
        alone) mkdir .jj/repo ;;
        secondary) echo ../../alone/.jj/repo >.jj/repo ;;
    esac

    touch CMakeLists.txt
    says '`build` is left out of `volumes`: it covers build/x/link.ld, which Jujutsu tracks' afield init --approve
    refuses "covers build/x/link.ld, which Jujutsu tracks.*--node-volume $PWD/build" uses build
    test "$(job true || echo $?)" = 125
    job --node-volume build true
    uses buil
done

# Any command of jj would record that a placeholder is gone.
mkdir -p keep
touch keep/.gitkeep
uses keep
job test -e keep/.gitkeep
refuses 'overlaps the submodule vendor/library' uses vendor
(mkdir build; cd build; refuses 'covers x/link.ld' uses x; uses src)
workspace nested; refuses 'covers nested/src/main.c' uses nested/src

state=.jj/working_copy
uses out
truncate -s 40 $state/tree_state
refuses 'cannot tell .* Jujutsu tracks.*tree_state: it is damaged' job true
(rm afield.toml; says 'Jujutsu may track files there' afield init)
rm $state/tree_state; refuses 'cannot tell .*tree_state: No such file' uses out
mkfifo $state/tree_state; refuses 'cannot tell .*not a regular file' job true
printf other >$state/type; refuses 'cannot tell .*type of working copy' job true
job --node-volume out true
