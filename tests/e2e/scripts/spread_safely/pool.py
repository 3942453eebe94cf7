import multiprocessing, sys
sys.executable = '/usr/bin/python3'
def total(n): return sum(range(n))
if __name__ == '__main__':
    if sys.argv[1] == 'joblib':
        import joblib
        print(sum(joblib.Parallel(2)(joblib.delayed(total)(50000) for _ in range(40))))
    else:
        with multiprocessing.get_context(sys.argv[1]).Pool(2) as pool: print(sum(pool.map(total, [50000] * 40, 1)))
