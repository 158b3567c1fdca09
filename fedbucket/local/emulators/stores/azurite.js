// Run Azurite, and report every new blob: `node azurite.js MAIN --blobPort N …`.
//
// Azurite's access log has neither ETag nor length, so its format is replaced by one JSON line per created blob.
// The process ends when its standard input closes, so that it never outlives its parent process.
//
// With --location, Azurite saves its metadata only every five seconds. Here a write is acknowledged only after they
// are saved: first those of the bytes (extents), then those of the blobs.
process.stdin.resume().on('end', () => process.exit(0));
process.argv.splice(1, 1);
const staged = new Map(); // path → block id → bytes: a block list has no lengths

const morgan = require(require.resolve('morgan', { paths: [process.argv[1]] }));
morgan.format('common', (_, request, response) => {
  const url = new URL(request.originalUrl, 'http://localhost');
  const comp = url.searchParams.get('comp'); // the operation: 'block', 'blocklist', or null for a whole blob
  const length = Number(request.headers['content-length']);
  if (request.method !== 'PUT' || response.statusCode !== 201 || url.pathname.split('/').length < 4) return undefined;
  if (comp === 'block') {
    if (!staged.has(url.pathname)) staged.set(url.pathname, new Map());
    staged.get(url.pathname).set(url.searchParams.get('blockid'), length);
    return undefined;
  }
  if (comp !== null && comp !== 'blocklist') return undefined;
  const blocks = staged.get(url.pathname) ?? new Map();
  staged.delete(url.pathname);
  return JSON.stringify({
    path: url.pathname,
    api: comp === null ? 'PutBlob' : 'PutBlockList',
    eTag: response.getHeader('etag'),
    contentLength: comp === null ? length : listedBlockIds(response).reduce((sum, id) => sum + (blocks.get(id) ?? 0), 0),
    contentType: request.headers['x-ms-blob-content-type'] ?? 'application/octet-stream',
    blobType: request.headers['x-ms-blob-type'] ?? 'BlockBlob',
    requestId: response.getHeader('x-ms-request-id'),
    clientRequestId: request.headers['x-ms-client-request-id'] ?? '',
  });
});

// The ids in a list of blocks, as Azurite has read it.
function listedBlockIds(response) {
  const { latest = [], uncommitted = [] } = response.locals.azurite_blob_context.handlerParameters.blocks;
  return [...latest, ...uncommitted];
}

// Refuse another web site's request, by the rule of `is_local_request` in fedbucket/loopback.py.
const { Server } = require('http');
const { emit } = Server.prototype;
Server.prototype.emit = function (event, ...all) {
  const [request, response] = all;
  if (event !== 'request' || isLocal(request.headers)) return emit.call(this, event, ...all);
  response.writeHead(403, { 'Content-Type': 'text/plain', Connection: 'close' });
  response.end('Expected the host 127.0.0.1 or localhost, and no other origin');
  return true;
};

function isLocal({ host = '', origin }) {
  const isLoopback = /^(127\.0\.0\.1|localhost)(:\d*)?$/i.test(host);
  return isLoopback && [undefined, `http://${host.toLowerCase()}`].includes(origin);
}

if (process.argv.includes('--location')) {
  const loki = require(require.resolve('lokijs', { paths: [process.argv[1]] }));
  const { saveDatabase } = loki.prototype;
  const databases = [];
  loki.prototype.saveDatabase = function (...all) { // Azurite calls this for each database at its start
    if (!databases.includes(this)) databases.push(this);
    databases.sort((a, b) => b.filename.includes('extent') - a.filename.includes('extent'));
    return saveDatabase.apply(this, all);
  };
  const { ServerResponse } = require('http');
  const { end } = ServerResponse.prototype;
  ServerResponse.prototype.end = function (...all) {
    const saveThenRespond = ([first, ...others]) => {
      if (!first) return end.apply(this, all);
      return first.saveDatabase((error) => (error ? this.destroy(error) : saveThenRespond(others)));
    };
    const isSuccessfulWrite = this.statusCode < 300 && ['PUT', 'DELETE'].includes(this.req.method);
    saveThenRespond(isSuccessfulWrite ? databases : []);
    return this;
  };
}

require(process.argv[1]);
