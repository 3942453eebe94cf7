[ $(id -u) = 0 ] || r=-r
mkdir elsewhere volume
ln -s "$(python3 -c 'import sys; print(sys.executable)')" cc
cat > move.py <<'END'
import os, shutil
for name in "volume/settings", "first", "part":
    with open(name, "w") as file: file.write(name)
print(os.path.exists("volume/result"))
shutil.move("part", "volume/result")
END
unshare $r -m sh -c 'mount --bind elsewhere volume && $AF ./cc -S move.py'
