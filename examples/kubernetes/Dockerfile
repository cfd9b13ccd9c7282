FROM python:3.14-slim
WORKDIR /job
COPY README.md pyproject.toml setup.cfg ./
COPY tf_syncdist tf_syncdist
COPY docs docs
COPY examples examples
# For GPUs, add 'tensorflow[and-cuda]'.
RUN pip install --no-cache-dir '.[examples]'
