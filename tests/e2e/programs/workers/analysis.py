"""analysis.py grid_search|groups. Repeats an analysis in a pool of the default size until the file `enough` exists."""
import multiprocessing, os, sys

import numpy


def mark():
    path = f'started.{os.getpid()}'
    if not os.path.exists(path):
        open(path, 'w').close()


def score(model, features, labels):
    mark()
    return model.score(features, labels)


def grid_search():
    from sklearn.datasets import make_classification
    from sklearn.ensemble import RandomForestClassifier
    from sklearn.model_selection import GridSearchCV

    grid = {'max_depth': [4, 8, 12, 16], 'max_features': [3, 6]}
    search = GridSearchCV(RandomForestClassifier(30, random_state=0), grid, scoring=score, cv=3, n_jobs=-1, refit=False)
    data = make_classification(2000, random_state=0)
    return lambda: repr(search.fit(*data).cv_results_['mean_test_score'].tolist())


def summarize(item):
    mark()
    key, group = item
    return key, group['value'].rolling(50).apply(lambda window: window.max() - window.median()).sum()


def groups():
    import pandas

    random = numpy.random.default_rng(0)
    frame = pandas.DataFrame({'key': random.integers(16, size=32_000), 'value': random.random(32_000)})
    pool = multiprocessing.Pool()
    return lambda: repr(pool.map(summarize, frame.groupby('key'), 1))


if __name__ == '__main__':
    analyze = globals()[sys.argv[1]]()
    results = {analyze()}
    while not os.path.exists('enough'):
        results.add(analyze())
    print(results)
