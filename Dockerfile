# A client that trains as a container job: it polls once, answers the open rounds, and exits. Its tasks, if any, are
# task.py, those in tasks/, and those that `fedbucket join --task` keeps in cloud/tasks/. FEDBUCKET_CLIENT holds the text
# of its client.toml.
FROM python:3.14-slim

# PyTorch's builds for CPUs; for a GPU an index such as https://download.pytorch.org/whl/cu132
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu

# A requirements.txt lists what the tasks import besides PyTorch, NumPy and SciPy. Without a task, PyTorch is left out.
# The package expects the folders of the Terraform files. They stay empty, because a job deploys nothing.
COPY . /source
RUN useradd --uid 1000 --create-home client \
    && mkdir -p /source/tasks /source/cloud/tasks /home/client/tasks \
    && mkdir -p /source/infra/examples /source/infra/modules \
    && cp -R /source/tasks/. /source/cloud/tasks/. /home/client/tasks \
    && find /source -maxdepth 1 -name task.py -exec cp {} /home/client ";" \
    && touch /source/requirements.txt /source/cloud/requirements.txt \
    && find /home/client/tasks -name requirements.txt -printf "-r %p\n" >/source/tasks.txt \
    && if [ -n "$(find /home/client -name '*.py')" ]; then extra=client; else extra=tables; fi \
    && pip install --no-cache-dir --extra-index-url "$TORCH_INDEX" --constraint /source/constraints.txt \
        "/source[${extra},gcp,azure]" --requirement /source/requirements.txt \
        --requirement /source/cloud/requirements.txt --requirement /source/tasks.txt \
    && rm -r /source

USER 1000
WORKDIR /home/client

# Without a shell around it, so that SIGTERM reaches the program, which then saves its training and ends with 75.
ENTRYPOINT ["fedbucket", "client", "job"]
