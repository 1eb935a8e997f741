"""`python -m bench.steps`"""

from bench.steps.measure import main

if __name__ == "__main__":
    main()
