mkdir t
tar xf src.tar -C t
cp -r t/src r
cp -a r a
diff -r src a
find t/src -printf '%p %m %T@\n' | sort
rm -rf r
mkdir r
for i in $(seq 20); do
    echo $i > r/$i
    cat r/$i
done
